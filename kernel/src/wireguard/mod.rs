//! Manages the WireGuard device that encrypts traffic between nodes (`overlay/src/protection.rs`).
//!
//! The device lives in a [`TunnelNamespace`], which has no other way out. It is the kernel's (`genl`), or
//! that of a `wireguard-go nw0` that the operator has started ([`uapi`]). `sender_filter` keeps one node
//! from posing as another, and [`EchoSocket`] tests whether peers are reachable.

mod device;
mod echo;
mod error;
mod genl;
mod sender_filter;
#[cfg(test)]
mod tests;
pub mod uapi;

pub use device::{TunnelNamespace, check_available, remove};
pub use echo::{EchoReply, EchoSocket};
pub use error::WireguardError;
