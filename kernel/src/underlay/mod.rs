//! Raw sockets on the *underlay*: the hosts' own network, which carries the overlay's tunnels.
//!
//! [`DatagramTap`] and [`MarkedDatagrams`] show whether probes between hosts arrive and pass the firewall.
//! [`NeighbourSocket`] and [`other_holders`] speak ARP and neighbour discovery, to announce addresses and
//! to detect duplicates.

mod datagrams;
mod duplicate_address;
mod neighbour_packet;
mod neighbour_socket;
mod raw_socket;

pub use datagrams::{DatagramTap, MarkedDatagrams, Seen, allow_fragments};
pub use duplicate_address::other_holders;
pub use neighbour_packet::{NeighbourMessage, NeighbourPacket};
pub use neighbour_socket::NeighbourSocket;
