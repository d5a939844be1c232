//! The input of this crate: the services that one node should balance, as plain data.
//!
//! The daemon builds it from the managers' Raft log and from the nodes' gossip. A service is reached at its *VIP*
//! (virtual IP address) on each of its networks, and at the *published ports* on the node's own addresses. A
//! *backend* is one task's interface on one network. On IPVS, a firewall *mark* leads a packet to its service.

mod changes;
mod kept_ports;
mod nat64;
mod problem;
mod proxy;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use model::{EndpointId, Mac, NodeId, Proto, Vni, intent::Vip, row::Datapath, spec::Traffic};

pub use self::problem::MeshProblem;
use crate::{distances::Distances, family::Family};

pub(crate) use self::changes::ChangedBackends;
pub use self::{
    nat64::Nat64,
    proxy::{ProxyAccess, ProxyPortState},
};

/// All services that one node should balance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredMesh {
    /// This node.
    pub node: MeshNode,
    /// Local addresses that published ports answer on, including 127.0.0.1. Ignores `::1` (docs/design/datapaths.md).
    /// Also ignores unspecified, multicast and IPv6 link-local addresses, because no key can name their interface.
    pub local: BTreeSet<IpAddr>,
    /// Prefixes of `local` routes. Published ports answer on all their addresses too.
    pub local_prefixes: BTreeSet<ipnet::IpNet>,
    /// Whether some node uses IPVS. Such a node translates early: its packets arrive with the backend's address.
    pub early: bool,
    /// Services by the index that the log gave them.
    pub services: BTreeMap<u32, MeshService>,
}

impl DesiredMesh {
    /// Whether any service publishes an SCTP port or range.
    pub fn has_sctp(&self) -> bool {
        let mut ports = self.services.values().flat_map(|service| &service.ports);
        let mut ranges = self.services.values().flat_map(|service| &service.ranges);
        ports.any(|port| port.proto == Proto::Sctp) || ranges.any(|range| range.proto == Proto::Sctp)
    }

    /// Removes the published SCTP ports and returns them as problems. Call it if the packet filter cannot match SCTP,
    /// because one such rule would fail the whole ruleset.
    pub fn remove_sctp_ports(&mut self) -> Vec<MeshProblem> {
        let mut left_out = Vec::new();
        for (index, service) in &mut self.services {
            let ports = service.ports.extract_if(.., |port| port.proto == Proto::Sctp);
            left_out.extend(ports.map(|port| MeshProblem::NoSctpMatch(*index, port.published)));
            let ranges = service.ranges.extract_if(.., |range| range.proto == Proto::Sctp);
            left_out.extend(ranges.map(|range| MeshProblem::NoSctpMatch(*index, range.first)));
        }
        left_out
    }
}

/// Whether published ports can answer on a local address (see [`DesiredMesh::local`]).
pub fn is_publishable(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(address) => !address.is_unspecified() && !address.is_multicast() && !address.is_broadcast(),
        IpAddr::V6(address) => {
            !address.is_unspecified()
                && !address.is_multicast()
                && !address.is_loopback()
                && !address.is_unicast_link_local()
                && address.to_ipv4_mapped().is_none()
        }
    }
}

/// The IPv4 address of a VIP, followed by its IPv6 address if it has one.
pub(crate) fn vip_addresses(vip: &Vip) -> impl Iterator<Item = IpAddr> + use<> {
    [Some(IpAddr::V4(vip.v4)), vip.v6.map(IpAddr::V6)].into_iter().flatten()
}

/// The node that carries the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MeshNode {
    pub id: NodeId,
    /// The address of its end of the VXLAN tunnel.
    pub vtep: IpAddr,
    pub datapath: Datapath,
}

/// A service as the mesh sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MeshService {
    /// Virtual addresses by network. A VIP leads to the backends of its own network alone.
    pub vips: BTreeMap<Vni, Vip>,
    /// Index of the mark of each VIP, for the ports that are not published; unique in its network.
    pub vip_marks: BTreeMap<Vni, u32>,
    /// A second such index for UDP, whose flows can then leave a backend that keeps its TCP connections.
    pub udp_marks: BTreeMap<Vni, u32>,
    /// Index of the mark of each local backend, if the service has a range in host mode.
    pub backend_marks: BTreeMap<BackendId, u32>,
    /// The user's balancing options, such as the scheduler and the allowed sources.
    pub traffic: Traffic,
    /// Published ports.
    pub ports: BTreeSet<MeshPort>,
    pub ranges: BTreeSet<MeshRange>,
    /// The networks in the order in which a task chooses its default route. Published ports prefer the earlier ones,
    /// because a UDP socket on `0.0.0.0` replies from the address of that route. An egress gateway does not count
    /// if a server has bound a target to its first address. Empty if no UDP port is published.
    pub reply_networks: Vec<Vni>,
    /// The subnets of those networks. A client in one of them gets its replies from the task's address there.
    pub reply_subnets: Vec<ipnet::IpNet>,
    /// Endpoints that are ready or may have connections, and all of this node.
    pub backends: BTreeMap<BackendId, Backend>,
    /// Overrides of [`MeshPort::target`], for backends whose tasks an update has not replaced yet.
    pub others: BTreeMap<BackendId, BTreeMap<MeshPort, u16>>,
    /// Published ports whose target a backend does not listen on. It gets no new flows through them; established ones
    /// continue.
    pub silent: BTreeMap<BackendId, BTreeSet<MeshPort>>,
    /// Numbers of published ports on which a backend listens itself, besides their target. At a VIP they stay as they are.
    pub kept_ports: BTreeMap<BackendId, BTreeSet<(Proto, u16)>>,
    /// Backends that take no new flows, but keep those of UDP. Other such backends lose them to one that takes new flows.
    pub keeps_udp_flows: BTreeSet<BackendId>,
    /// Whether some backend may listen on a UDP port.
    pub has_udp_listener: bool,
    /// No task that may still have connections is missing from `backends`. So without an active backend, IPVS may
    /// reset the connections that it does not know.
    pub may_reset: bool,
    pub distances: Distances,
    /// Set if this node translates for IPv6 clients.
    pub nat64: Option<Nat64>,
    pub proxy: ProxyAccess,
}

impl MeshService {
    /// The position of a network in [`Self::reply_networks`]. All other networks share the last rank.
    pub(crate) fn reply_rank(&self, vni: Vni) -> usize {
        self.reply_networks.iter().take_while(|other| **other != vni).count()
    }

    /// The port of the backend `id` to which the published `port` leads.
    pub fn target(&self, id: &BackendId, port: &MeshPort) -> u16 {
        let overridden = self.others.get(id).and_then(|targets| targets.get(port));
        overridden.copied().unwrap_or(port.target)
    }

    /// Whether a backend takes new flows by a published port.
    pub fn takes_new_flows(&self, id: &BackendId, backend: &Backend, port: &MeshPort) -> bool {
        backend.state == BackendState::Active && !self.is_silent(id, port)
    }

    /// Whether a backend in [`Self::keeps_udp_flows`] keeps those of `port`. `None` stands for ranges and unpublished ports.
    pub(crate) fn keeps_udp_flows_at(&self, id: &BackendId, port: Option<&MeshPort>) -> bool {
        self.keeps_udp_flows.contains(id) && port.is_none_or(|port| !self.is_silent(id, port))
    }

    fn is_silent(&self, id: &BackendId, port: &MeshPort) -> bool {
        self.silent.get(id).is_some_and(|ports| ports.contains(port))
    }
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MeshPort {
    /// Port on this node and on the VIPs, 1-65535.
    pub published: u16,
    /// Port of the backends.
    pub target: u16,
    pub proto: Proto,
    /// Host mode: the port leads only to local backends, and VIPs do not have it. Without a local backend, the host
    /// keeps the port.
    pub host: bool,
    /// Local addresses that it answers on; `None` means all of [`DesiredMesh::local`]. On other addresses the host
    /// keeps the port.
    pub on: Option<BTreeSet<IpAddr>>,
    /// Index of its mark, from the log; unique in the cluster.
    pub mark: u32,
}

/// A published range of ports. It is balanced like the unpublished ports of a VIP, so port numbers stay unchanged.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MeshRange {
    pub first: u16,
    pub last: u16,
    pub proto: Proto,
    /// As in [`MeshPort`].
    pub host: bool,
    /// As in [`MeshPort`].
    pub on: Option<BTreeSet<IpAddr>>,
}

/// A backend's identity, stable across nodes and restarts. It is the only input of the backend's balancing hash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendId {
    /// Node that owns the endpoint.
    pub node: NodeId,
    pub endpoint: EndpointId,
}

impl std::fmt::Display for BackendId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} on {}", self.endpoint, self.node)
    }
}

/// A task's interface on one network, to which a service's flows can go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backend {
    pub vni: Vni,
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
    /// MAC, unique in the cluster.
    pub mac: Mac,
    pub location: BackendLocation,
    /// The task's slot. A task has one backend per network; of those with the address family, published ports use
    /// the first by [`MeshService::reply_networks`], then by id.
    pub slot: Option<u32>,
    pub state: BackendState,
    /// The weight of its node, usually 1. It is multiplied by `endpoint_weight`.
    pub weight: u16,
    /// Share of new flows, usually 1. At least 1 for an active backend.
    pub endpoint_weight: u8,
    /// Its node may have failed. It keeps all its flows, and gets new ones only where no equally near backend takes them.
    pub is_suspected: bool,
}

impl Backend {
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.location, BackendLocation::Local { .. })
    }

    pub(crate) fn address(&self, family: Family) -> Option<IpAddr> {
        match family {
            Family::V4 => self.v4.map(IpAddr::V4),
            Family::V6 => self.v6.map(IpAddr::V6),
        }
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        Family::ALL.into_iter().filter_map(|family| self.address(family))
    }
}

/// Whether a backend runs on this node or on another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendLocation {
    Local {
        /// Interface index of the host side of its veth.
        ifindex: u32,
    },
    Remote {
        /// That node's data-path address.
        vtep: IpAddr,
        datapath: Datapath,
    },
}

/// Whether a backend takes new flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackendState {
    Active,
    /// Takes no new flows; established ones continue.
    Draining,
    /// A backend of this node that has yet to serve. The kernel treats it like a draining one.
    Starting,
}
