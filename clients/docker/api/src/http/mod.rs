//! A server and a client for HTTP/1.1 as dockerd speaks it, for netd-docker-api.
//!
//! [`serve`] accepts Docker's clients, and [`exchange`] sends a request to dockerd. Both use the same [`Request`] and
//! [`Response`], so a message can be forwarded without buffering its body. [`tunnel`] carries a connection between
//! nodes.
//!
//! hyper does not fit. It limits request targets to 64 KiB, and cannot *hijack* a connection, which turns it into a
//! raw byte stream, after a status of 200.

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
