//! The input of this crate: the overlay that a node should have, as networks, endpoints and other nodes.
//!
//! The reconciler builds it from its view of the cluster. An *endpoint* is a task's interface on one network.
//! A *block* is a part of a network's subnet from which one node assigns addresses. A *VIP* is the virtual
//! address of a service.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::PathBuf,
    sync::Arc,
};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use model::{EndpointId, Mac, NodeId, Vni};

use crate::{egress::EgressPlan, protection::Protection};

/// A node's desired overlay. The default is empty, as for a node in no cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DesiredOverlay {
    /// `None` if this node is in no cluster, which removes all of netd's objects.
    pub node: Option<OverlayNode>,
    /// Networks that this node takes part in, or must know to protect.
    pub networks: BTreeMap<Vni, OverlayNetwork>,
    /// Endpoints of this node.
    pub endpoints: BTreeMap<EndpointId, OverlayEndpoint>,
    pub gateways: Gateways,
    pub egress: Arc<EgressPlan>,
    /// The other members.
    pub remotes: BTreeMap<NodeId, RemoteNode>,
    /// How the tunnel between the nodes is protected.
    pub protection: Protection,
    /// Whether this node translates for IPv6 clients of published ports.
    pub nat64: bool,
    /// The clouds' metadata addresses outside 169.254.0.0/16, which are closed like that range.
    pub closed_metadata: BTreeSet<IpAddr>,
}

impl DesiredOverlay {
    /// The address and port of the plain tunnel that the host's packet rules must guard, if any.
    pub fn guarded_tunnel(&self) -> Option<(IpAddr, u16)> {
        let node = self.node.as_ref()?;
        (!self.protection.gives_port_to_wireguard(node.vxlan_port)).then_some((node.vtep, node.vxlan_port))
    }

    /// Whether all fields other than `remotes` are equal. It ignores `gateways`, on which no packet rule depends.
    pub fn differs_in_remotes_alone(&self, other: &DesiredOverlay) -> bool {
        let DesiredOverlay {
            node,
            networks,
            endpoints,
            protection,
            gateways: _,
            egress,
            nat64,
            closed_metadata,
            remotes: _,
        } = self;
        (node, networks, endpoints, protection) == (&other.node, &other.networks, &other.endpoints, &other.protection)
            && *closed_metadata == other.closed_metadata
            && (egress, *nat64) == (&other.egress, other.nat64)
    }

    /// The networks that have both a gateway and an endpoint of this node.
    pub(crate) fn networks_with_gateways(&self) -> BTreeSet<Vni> {
        let Gateways { local, by_network, .. } = &self.gateways;
        self.endpoints
            .iter()
            .filter(|(id, endpoint)| by_network.contains_key(&endpoint.vni) || local.contains(*id))
            .map(|(_, endpoint)| endpoint.vni)
            .collect()
    }

    /// The endpoints that reach the outside only by their service's way out.
    pub(crate) fn restricted_endpoints(&self) -> impl Iterator<Item = &OverlayEndpoint> {
        self.egress.restricted.iter().filter_map(|id| self.endpoints.get(id))
    }

    /// The networks on which this node has such an endpoint, or has the egress address of one on another node.
    pub(crate) fn networks_with_egress(&self) -> BTreeSet<Vni> {
        let mut networks = self.egress.exit_networks();
        networks.extend(self.restricted_endpoints().map(|endpoint| endpoint.vni));
        networks
    }

    pub(crate) fn has_local_gateway(&self, vni: Vni) -> bool {
        let mut local = self.gateways.local.iter().filter_map(|id| self.endpoints.get(id));
        local.any(|endpoint| endpoint.vni == vni)
    }

    /// Strips IPv6, for a kernel that lacks it and would otherwise refuse whole endpoints.
    pub fn without_ipv6(&self) -> DesiredOverlay {
        let mut overlay = self.clone();
        for network in overlay.networks.values_mut() {
            network.subnet6 = None;
            network.further_subnets.retain(|subnet| subnet.addr().is_ipv4());
            network.vips.retain(IpAddr::is_ipv4);
        }
        for endpoint in overlay.endpoints.values_mut() {
            endpoint.v6 = None;
            endpoint.extra.retain(IpAddr::is_ipv4);
        }
        overlay
    }
}

/// This node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayNode {
    /// The address at which this node sends and receives VXLAN packets (its tunnel endpoint).
    pub vtep: IpAddr,
    /// The host's IPv4 source address for traffic into networks, if it has one.
    pub own4: Option<Ipv4Addr>,
    /// UDP port of VXLAN; IANA's is 4789.
    pub vxlan_port: u16,
    /// Largest inner IP packet in bytes: the underlay's MTU less 50, or less 70 over IPv6.
    pub mtu: u16,
    /// Its MAC on every network, and that of every task's gateway.
    pub mac: Mac,
    /// With eBPF, the source address that a task sees when it reaches itself through a published port.
    pub hairpin4: Ipv4Addr,
    /// The same for IPv6.
    pub hairpin6: Ipv6Addr,
    /// Host devices that may receive packets for tasks. netd enables forwarding on them.
    pub uplinks: BTreeSet<String>,
    /// The routing table for replies from each host address that does not use the table `main`. A host with
    /// two uplinks typically has such policy rules.
    pub answers: BTreeMap<IpAddr, u32>,
    /// The address blocks of this node, each with its network.
    pub blocks: BTreeSet<(Vni, IpNet)>,
    /// Its single addresses outside those blocks.
    pub singles: BTreeSet<(Vni, IpAddr)>,
    /// Settings of the eBPF programs: a combination of the `ebpf_abi::CFG_*` bits.
    pub flags: u32,
}

/// An overlay network, which has a VXLAN network identifier (VNI) of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayNetwork {
    pub subnet: Ipv4Net,
    pub subnet6: Option<Ipv6Net>,
    pub further_subnets: Vec<IpNet>,
    /// Whether its tasks are cut off from everything outside the network.
    pub internal: bool,
    /// Requested MTU in bytes, capped at the node's.
    pub mtu: Option<u16>,
    /// The virtual addresses of the network's services.
    pub vips: BTreeSet<IpAddr>,
}

impl OverlayNetwork {
    /// All subnets of both families.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let first = [Some(IpNet::V4(self.subnet)), self.subnet6.map(IpNet::V6)];
        first.into_iter().flatten().chain(self.further_subnets.iter().copied())
    }
}

/// An endpoint of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayEndpoint {
    pub vni: Vni,
    /// Path of its namespace.
    pub netns: PathBuf,
    /// The interface's name. The first one in a namespace (`eth0`, `eth1`, `eth10`) with an address family gets that
    /// family's default route; those of internal networks come last.
    pub interface: String,
    /// MAC, unique in the cluster.
    pub mac: Mac,
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
    /// Further addresses that it may use.
    pub extra: BTreeSet<IpAddr>,
    /// Whether it may be a service's backend, whose replies need a lookup for reverse address translation.
    pub backend: bool,
    /// Another program adds interfaces and routes to the namespace too. Its default route wins.
    pub shared: bool,
    /// Its IPv4 default route names the host's address, since programs for Docker look for their host there.
    pub via_host: bool,
    /// The addresses in 169.254.0.0/16, and those of IPv6 metadata, that it may reach.
    pub open_link_local: BTreeSet<IpAddr>,
    /// Its DNS servers at such addresses. It may reach their port 53 alone, since a cloud's metadata may share the
    /// address.
    pub link_local_resolvers: BTreeSet<IpAddr>,
    /// It belongs to the HTTPS proxy, and may reach the routed ports of other networks.
    pub is_proxy: bool,
}

impl OverlayEndpoint {
    /// Its own addresses, without the extra ones.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        [self.v4.map(IpAddr::V4), self.v6.map(IpAddr::V6)].into_iter().flatten()
    }

    /// Its own addresses, followed by the extra ones.
    pub(crate) fn all_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses().chain(self.extra.iter().copied())
    }

    /// Link-local address of its interface, made from its MAC (RFC 4291 2.5.6, modified EUI-64).
    pub fn link_local(&self) -> Ipv6Addr {
        crate::names::link_local(self.mac)
    }
}

/// The endpoints that forward for others. All is empty in a cluster without such a service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Gateways {
    /// The endpoints of this node that may send sources from outside the cluster.
    pub local: BTreeSet<EndpointId>,
    /// The gateways of all nodes that tasks can route through.
    pub by_network: BTreeMap<Vni, Vec<Gateway>>,
    /// The addresses by which the cluster knows its nodes, and all of this host. No gateway may send from them.
    pub node_addresses: BTreeSet<IpAddr>,
}

impl Gateways {
    pub(crate) fn of_network(&self, vni: Vni) -> impl Iterator<Item = &Gateway> {
        self.by_network.get(&vni).into_iter().flatten()
    }
}

/// An endpoint that forwards for others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gateway {
    /// `None` for this node.
    pub node: Option<NodeId>,
    pub id: EndpointId,
    pub mac: Mac,
    /// The addresses that lead to it in a route: its own, and its service's VIPs if it is the chosen task.
    pub next_hops: Vec<IpAddr>,
}

/// Another node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteNode {
    /// Its data-path address, in the family of [`OverlayNode::vtep`].
    pub vtep: IpAddr,
    /// Its MAC on every network.
    pub mac: Mac,
    /// Its address blocks, each with its network.
    pub blocks: BTreeSet<(Vni, IpNet)>,
    /// Single addresses outside its blocks.
    pub singles: BTreeSet<(Vni, IpAddr)>,
}

impl RemoteNode {
    /// The prefixes that are routed to this node, each with its network: its blocks, then its single addresses.
    pub(crate) fn prefixes(&self) -> impl Iterator<Item = (Vni, IpNet)> {
        let singles = self.singles.iter().map(|(vni, address)| (*vni, IpNet::from(*address)));
        self.blocks.iter().copied().chain(singles)
    }

    /// The prefixes of one network that are routed to this node.
    pub(crate) fn prefixes_in(&self, network: Vni) -> impl Iterator<Item = IpNet> {
        self.prefixes()
            .filter(move |(vni, _)| *vni == network)
            .map(|(_, prefix)| prefix)
    }
}
