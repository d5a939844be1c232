//! Accepts connections: those of clients on the Unix socket, and the streams that other nodes open.

pub(crate) mod node_streams;
pub(crate) mod socket;
