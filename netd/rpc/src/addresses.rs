//! The addresses at which other nodes reach a node.

use std::net::{IpAddr, SocketAddr};

/// Where this node is now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    /// Address that others reach it by.
    pub advertise: IpAddr,
    /// Device that has it; none: it is not here (NAT).
    pub interface: Option<String>,
    /// Address and port of its managers' RPC, as others reach it.
    pub rpc: SocketAddr,
    /// The same of gossip.
    pub gossip: SocketAddr,
    /// Where the others send VXLAN to.
    pub data_path: IpAddr,
    /// Address of this host that VXLAN is sent from; the same as `data_path`, but behind NAT.
    pub source: IpAddr,
}
