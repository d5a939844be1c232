//! HTTP/1.1 as dockerd speaks it.
//!
//! hyper does not fit: it ends request targets at 64 KiB, and cannot turn a connection raw after a status of 200.

mod body;
mod client;
mod framing;
mod hangup;
mod head;
mod request;
mod response;
mod server;
#[cfg(test)]
mod tests;
pub mod tunnel;

pub use body::{Body, Io};
pub use client::exchange;
pub use head::Headers;
pub use request::{Query, Request, Version, escape};
pub use response::{Answer, Response};
pub use server::serve;
