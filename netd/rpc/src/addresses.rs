//! The addresses at which other nodes reach this node. Control traffic (RPC and gossip) uses the *advertised* address.
//! The containers' VXLAN traffic uses the *data-path* address, which may be on another interface.

use std::net::{IpAddr, SocketAddr};

use model::problem::Problem;

/// This node's current addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The address that this node announces to the others.
    pub advertise: IpAddr,
    /// The interface with that address; `None` behind NAT.
    pub interface: Option<String>,
    /// Where other nodes reach this node's RPC port, if it is a manager.
    pub rpc: SocketAddr,
    /// The advertised gossip address.
    pub gossip: SocketAddr,
    /// Where the others send VXLAN to.
    pub data_path: IpAddr,
    /// The local source address of VXLAN packets. Equals `data_path`, except behind NAT.
    pub source: IpAddr,
    /// The device of `data_path`, and how it was chosen.
    pub named_device: Option<NamedDevice>,
    /// A message for the user if the host has lost a configured address.
    pub problem: Option<Problem>,
}

/// The name of the interface that carries VXLAN, by how it was chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NamedDevice {
    /// The user configured it for the data path.
    DataPath(String),
    /// The user configured it for the advertised address, which the data path follows.
    Advertised(String),
    /// The user named no interface, but this one has the advertised address.
    Holder(String),
}

impl NodeAddresses {
    /// Returns the advertised or data-path address if it is a loopback address. Such a node cannot have peers.
    pub fn loopback(&self) -> Option<IpAddr> {
        [self.advertise, self.data_path].into_iter().find(IpAddr::is_loopback)
    }
}
