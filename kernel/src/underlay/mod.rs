//! Sockets that test the network between hosts, and announce addresses there.

mod datagrams;
mod duplicate_address;
mod neighbour_packet;
mod neighbour_socket;
mod raw_socket;

pub use datagrams::{DatagramTap, MarkedDatagrams, Seen, allow_fragments};
pub use duplicate_address::other_holders;
pub use neighbour_packet::{NeighbourMessage, NeighbourPacket};
pub use neighbour_socket::NeighbourSocket;
