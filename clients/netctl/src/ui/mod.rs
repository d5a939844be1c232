//! The read-only page of a cluster, and its web server.
//!
//! A [`Monitor`] reads netd's socket and builds an [`overview::Overview`]. [`serve`] sends that to the page in
//! `page/`, and `netctl top` prints it. No request of a browser reaches netd.

mod access;
mod assets;
mod feed;
mod monitor;
pub(crate) mod overview;
mod server;

pub(crate) use access::Access;
pub(crate) use monitor::Monitor;
pub(crate) use server::serve;
