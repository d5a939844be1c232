//! Sockets that test the network between hosts.

mod datagrams;
mod duplicate_address;
mod raw_socket;

pub use datagrams::{DatagramTap, Seen, allow_fragments};
pub use duplicate_address::other_holders;
