//! Turns the view into the desired state of this node's kernel. Pure.

mod balancing;
mod changes;
mod network;
mod packet_rules;
mod underlay;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use model::{EndpointId, NodeId, row::Datapath};

pub(crate) use changes::ViewInputs;
pub(crate) use packet_rules::{host_rules, sandbox_rules};
pub(crate) use underlay::unreached;

pub use balancing::mesh_wanted;
pub use network::overlay_desired;

/// What of this host the cores need to know beside intent and facts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFacts {
    /// This node.
    pub me: NodeId,
    /// Its data path.
    pub datapath: Datapath,
    /// Address of this host that VXLAN is sent from.
    pub vtep: IpAddr,
    /// UDP port of VXLAN.
    pub vxlan_port: u16,
    /// MTU of the device that holds `vtep`, octets.
    pub underlay_mtu: u32,
    /// Devices that lead outside.
    pub uplinks: BTreeSet<String>,
    /// All devices that packets for tasks may come by.
    pub ways: BTreeSet<String>,
    /// See [`overlay::Node::answers`]. By IPVS; the programs ask the policy rules themselves.
    pub answers: BTreeMap<IpAddr, u32>,
    /// Programs may send and take the tunnel's packets by themselves: the host transforms none by policy.
    pub direct: bool,
    /// Every address that a packet for this host may bear.
    pub addresses: BTreeSet<IpAddr>,
    /// Those of each device.
    pub devices: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Host side interface of each endpoint that the kernel holds.
    pub ifindex: BTreeMap<EndpointId, u32>,
}
