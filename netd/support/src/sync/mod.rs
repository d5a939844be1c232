//! Watch channels and locks that a callback cannot deadlock.
//!
//! A thread that takes a read lock twice works in almost every test, and hangs for ever once a writer arrives between
//! the two. This package has two remedies:
//!
//! - [`watch`] hands out snapshots, so a reader holds no lock at all.
//! - [`without_reentry`] is for a lock that must stay held during a callback. It turns a second entry into a panic that
//!   happens every time.
//!
//! It also has [`spawn`] and [`spawn_blocking`], which compile to less code than tokio's.

mod reentry;
mod task;
pub mod watch;

pub use reentry::without_reentry;
pub use task::{boxed, spawn, spawn_blocking};
