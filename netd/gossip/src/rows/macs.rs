//! Derives the MAC addresses of endpoints and nodes on overlay networks.
//!
//! A MAC follows from an IP address or a node id that the Raft log has allocated. A node can therefore check the
//! MAC that a peer announces. The first octets, 0x02 and 0x06, both mark a locally administered unicast address.

use model::{Mac, NodeId, intent::Network};

/// Returns the MAC of the endpoint at host `offset`. It embeds the IPv4 address, and so is unique in the network.
pub fn endpoint_mac(network: &Network, offset: u32) -> Mac {
    let [a, b, c, d] = network.v4(offset).octets();
    Mac([0x02, 0x6e, a, b, c, d])
}

/// Returns the MAC that a node uses on every network. It embeds the low 32 bits of the node's id.
pub fn node_mac(id: NodeId) -> Mac {
    let [a, b, c, d] = (id.0 as u32).to_be_bytes();
    Mac([0x06, 0x6e, a, b, c, d])
}
