//! The WireGuard device, in a namespace that has no other way out (docs/design/encryption.md).
//!
//! The device is the kernel's, or that of a `wireguard-go nw0` that somebody else has started.

mod device;
mod echo;
mod error;
mod genl;
mod sender_filter;
#[cfg(test)]
mod tests;
pub mod uapi;

pub use device::{TunnelNamespace, check_available, remove};
pub use echo::EchoSocket;
pub use error::WireguardError;
