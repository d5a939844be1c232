//! The desired overlay in the view's terms: addresses, networks, endpoints and nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::PathBuf,
};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use model::{EndpointId, Mac, NodeId, Vni};

use crate::protection::Protection;

/// A node's desired overlay. The default is empty, as for a node in no cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DesiredOverlay {
    /// `None` if this node is in no cluster, which removes all of netd's objects.
    pub node: Option<OverlayNode>,
    /// Networks that this node takes part in, or must know to protect.
    pub networks: BTreeMap<Vni, OverlayNetwork>,
    /// Endpoints of this node.
    pub endpoints: BTreeMap<EndpointId, OverlayEndpoint>,
    /// The other members.
    pub remotes: BTreeMap<NodeId, RemoteNode>,
    pub protection: Protection,
}

impl DesiredOverlay {
    pub fn differs_in_remotes_alone(&self, other: &DesiredOverlay) -> bool {
        let DesiredOverlay {
            node,
            networks,
            endpoints,
            protection,
            remotes: _,
        } = self;
        (node, networks, endpoints, protection) == (&other.node, &other.networks, &other.endpoints, &other.protection)
    }

    /// Strips IPv6, for a kernel that lacks it and would otherwise refuse whole endpoints.
    pub fn without_ipv6(&self) -> DesiredOverlay {
        let mut out = self.clone();
        for network in out.networks.values_mut() {
            network.subnet6 = None;
            network.further_subnets.retain(|subnet| subnet.addr().is_ipv4());
            network.vips.retain(IpAddr::is_ipv4);
        }
        for endpoint in out.endpoints.values_mut() {
            endpoint.v6 = None;
            endpoint.extra.retain(IpAddr::is_ipv4);
        }
        out
    }
}

/// This node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayNode {
    /// Data-path address.
    pub vtep: IpAddr,
    /// The host's IPv4 source address for traffic into networks, if it has one.
    pub own4: Option<Ipv4Addr>,
    /// UDP port of VXLAN; IANA's is 4789.
    pub vxlan_port: u16,
    /// Largest inner IP packet in bytes: the underlay's MTU less 50, or less 70 over IPv6.
    pub mtu: u16,
    /// Its MAC on every network, and that of every task's gateway.
    pub mac: Mac,
    /// Source of flows of a task to itself through its VIP.
    pub hairpin4: Ipv4Addr,
    /// The same for IPv6.
    pub hairpin6: Ipv6Addr,
    /// Host devices that may receive packets for tasks. netd enables forwarding on them.
    pub uplinks: BTreeSet<String>,
    /// Addresses of this host whose packets leave by another routing table than `main` (policy rules for two uplinks), with
    /// that table.
    pub answers: BTreeMap<IpAddr, u32>,
    /// Blocks of this node.
    pub blocks: BTreeSet<(Vni, IpNet)>,
    /// `ebpf_abi::CFG_*`.
    pub flags: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayNetwork {
    pub subnet: Ipv4Net,
    pub subnet6: Option<Ipv6Net>,
    pub further_subnets: Vec<IpNet>,
    /// Nothing leaves it.
    pub internal: bool,
    /// Requested MTU in bytes, capped at the node's.
    pub mtu: Option<u16>,
    /// Virtual addresses in it.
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
    /// May be a backend: replies are looked up for translation.
    pub backend: bool,
    /// Another program adds interfaces and routes to the namespace too. Its default route wins.
    pub shared: bool,
    /// Its IPv4 default route names the host's address, since programs for Docker look for their host there.
    pub via_host: bool,
    /// The addresses in 169.254.0.0/16 that it may reach.
    pub open_link_local: BTreeSet<Ipv4Addr>,
}

impl OverlayEndpoint {
    /// Its own addresses, without the extra ones.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        [self.v4.map(IpAddr::V4), self.v6.map(IpAddr::V6)].into_iter().flatten()
    }
    /// Link-local address of its interface, made from its MAC (RFC 4291 2.5.6, modified EUI-64).
    pub fn link_local(&self) -> Ipv6Addr {
        crate::names::link_local(self.mac)
    }
}

/// Another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteNode {
    /// Its data-path address, in the family of [`OverlayNode::vtep`].
    pub vtep: IpAddr,
    /// Its MAC on every network.
    pub mac: Mac,
    /// Its blocks.
    pub blocks: BTreeSet<(Vni, IpNet)>,
    /// Single addresses outside its blocks.
    pub singles: BTreeSet<(Vni, IpAddr)>,
}
