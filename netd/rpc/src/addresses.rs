//! The addresses at which other nodes reach a node.

use std::net::{IpAddr, SocketAddr};

/// This node's current addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    /// Address that others reach it by.
    pub advertise: IpAddr,
    /// The interface with that address; `None` behind NAT.
    pub interface: Option<String>,
    /// Address and port of its managers' RPC, as others reach it.
    pub rpc: SocketAddr,
    /// The advertised gossip address.
    pub gossip: SocketAddr,
    /// Where the others send VXLAN to.
    pub data_path: IpAddr,
    /// The local source address of VXLAN packets. Equals `data_path`, except behind NAT.
    pub source: IpAddr,
    /// The device of `data_path`, and how it was chosen.
    pub named_device: Option<NamedDevice>,
    /// A configured address that the host has had and has lost, with what to do.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NamedDevice {
    DataPath(String),
    /// The data-path address only follows the advertised one.
    Advertised(String),
    /// Nobody has named it, but it has the advertised address.
    Holder(String),
}

impl NodeAddresses {
    /// The loopback address that the node advertises. Such a node cannot have peers.
    pub fn loopback(&self) -> Option<IpAddr> {
        [self.advertise, self.data_path].into_iter().find(IpAddr::is_loopback)
    }
}
