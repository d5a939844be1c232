//! The first steps of each program's `main`: manual pages, logging and panics.

mod journal;
pub mod log;
pub mod man;
pub mod panic;
