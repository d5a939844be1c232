//! The MACs in rows. They follow from the log, so that a reader can check them.

use model::{Mac, NodeId, intent::Network};

/// A locally administered MAC that embeds the IPv4 address, and so is unique within the network.
pub fn endpoint_mac(network: &Network, offset: u32) -> Mac {
    let [a, b, c, d] = network.v4(offset).octets();
    Mac([0x02, 0x6e, a, b, c, d])
}

/// MAC of a node on every network.
pub fn node_mac(id: NodeId) -> Mac {
    let [a, b, c, d] = (id.0 as u32).to_be_bytes();
    Mac([0x06, 0x6e, a, b, c, d])
}
