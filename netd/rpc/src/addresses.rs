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
}
