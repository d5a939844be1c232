//! Derives this node's desired overlay: its networks, its local endpoints, and the addresses behind each other node.
//!
//! A node holds addresses of a network in whole blocks, or singly. Other nodes route both to its tunnel address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use cluster::view::some_translate_early;
use ipnet::IpNet;
use model::{EndpointId, Intent, Map, Name, NodeId, Vni, intent::Network};
use netd_agent::endpoints::{Endpoint, endpoint_mac, node_mac};
use netd_gossip::facts::{Facts, node_row};

use super::{HostFacts, gateways::desired_gateways, underlay};

/// Every IPv4 host must accept packets of this size (RFC 791).
const IPV4_MIN_MTU: u32 = 576;
const IPV6_MIN_MTU: u16 = 1280;
/// Source address when a task reaches itself through a published port, with eBPF: the dummy address of RFC 7600.
/// 169.254.0.0/16 would not work, because the programs block it for tasks.
pub(super) const HAIRPIN4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
/// The same for IPv6, from the discard prefix (RFC 6666).
pub(super) const HAIRPIN6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0x6e, 0x6574, 0x64, 2);

/// The node's configuration flags for the eBPF programs. `early` is the result of [`some_translate_early`].
fn config_flags(host: &HostFacts, early: bool) -> u32 {
    let flag = |on: bool, flag: u32| if on { flag } else { 0 };
    flag(host.direct_tunnel, ebpf_abi::CFG_DIRECT) | flag(early, ebpf_abi::CFG_EARLY)
}

/// The desired overlay. Includes only remote nodes that gossip already describes.
pub fn desired_overlay(
    intent: &Intent,
    facts: &Facts,
    host: &HostFacts,
    endpoints: &Map<EndpointId, Endpoint>,
) -> overlay::DesiredOverlay {
    let mtu = TaskMtu::new(intent, host);
    let mut vips = vips_by_network(intent);
    let mut networks = BTreeMap::new();
    for (name, network) in &intent.networks {
        let mut wanted = overlay::OverlayNetwork {
            subnet: network.subnet,
            subnet6: network.subnet6,
            further_subnets: network.further_subnets.clone(),
            internal: network.internal,
            mtu: mtu.of_network(network),
            vips: vips.remove(name).unwrap_or_default(),
        };
        let released = host.released.iter().copied();
        wanted
            .vips
            .extend(released.filter(|address| network.subnet_of(*address).is_some()));
        networks.insert(network.vni, wanted);
    }

    let blocks = blocks_by_node(intent);
    let singles = single_addresses_by_node(intent);
    let remotes = intent.nodes.keys().filter(|id| **id != host.me).filter_map(|id| {
        let row = node_row(facts, *id)?;
        let remote = overlay::RemoteNode {
            vtep: underlay::tunnel_destination(intent, host, *id, row).ok()?,
            mac: row.mac,
            blocks: blocks.get(id).cloned().unwrap_or_default(),
            singles: singles.get(id).cloned().unwrap_or_default(),
        };
        Some((*id, remote))
    });
    let local = endpoints
        .iter()
        .filter_map(|(id, endpoint)| Some((id.clone(), desired_endpoint(intent, host, endpoint)?)));

    overlay::DesiredOverlay {
        node: Some(overlay::OverlayNode {
            vtep: host.vtep,
            own4: underlay::host_ipv4(host),
            vxlan_port: host.vxlan_port,
            mtu: mtu.of_node,
            mac: node_mac(host.me),
            hairpin4: HAIRPIN4,
            hairpin6: HAIRPIN6,
            uplinks: host.ingress_devices.clone(),
            answers: host.reply_tables.clone(),
            blocks: blocks.get(&host.me).cloned().unwrap_or_default(),
            singles: singles.get(&host.me).cloned().unwrap_or_default(),
            flags: config_flags(host, some_translate_early(intent, facts)),
        }),
        networks,
        endpoints: local.collect(),
        gateways: desired_gateways(intent, facts, host, endpoints),
        egress: host.egress.clone(),
        remotes: remotes.collect(),
        protection: host.protection.clone(),
        closed_metadata: model::link_local::closed_metadata(intent),
        nat64: super::nat64::is_active(intent, host),
    }
}

/// The MTU of the tasks' interfaces.
///
/// Below IPv6's minimum the kernel would take the tasks' IPv6 addresses away. On so small an underlay, the
/// node's MTU is raised to that minimum, and full packets travel in fragments. Networks without IPv6 keep the
/// MTU that fits.
struct TaskMtu {
    of_node: u16,
    /// The limit for networks without IPv6, if `of_node` was raised.
    ipv4_limit: Option<u16>,
}

impl TaskMtu {
    fn new(intent: &Intent, host: &HostFacts) -> TaskMtu {
        // The encrypted tunnel's MTU allows for IPv6 already.
        if let Some(of_node) = host.protection.mtu {
            return TaskMtu {
                of_node,
                ipv4_limit: None,
            };
        }

        let fitting = unencrypted_mtu(host);
        if fitting < IPV6_MIN_MTU && intent.networks.values().any(|network| network.subnet6.is_some()) {
            TaskMtu {
                of_node: IPV6_MIN_MTU,
                ipv4_limit: Some(fitting),
            }
        } else {
            TaskMtu {
                of_node: fitting,
                ipv4_limit: None,
            }
        }
    }

    /// Returns the network's own MTU, or `None` if the node's applies.
    fn of_network(&self, network: &Network) -> Option<u16> {
        match self.ipv4_limit {
            Some(limit) if network.subnet6.is_none() => Some(network.mtu.map_or(limit, |mtu| mtu.min(limit))),
            _ => network.mtu,
        }
    }
}

/// The largest packet of a task that fits into the underlay with VXLAN alone.
fn unencrypted_mtu(host: &HostFacts) -> u16 {
    // The outer headers: IPv4 20 or IPv6 40, UDP 8, VXLAN 8, inner Ethernet 14 (RFC 7348 5).
    let overhead = if host.vtep.is_ipv4() { 50 } else { 70 };
    let mtu = host.underlay_mtu.saturating_sub(overhead).max(IPV4_MIN_MTU);
    u16::try_from(mtu).unwrap_or(u16::MAX)
}

fn vips_by_network(intent: &Intent) -> BTreeMap<&Name, BTreeSet<IpAddr>> {
    let mut vips: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (network, vip) in intent.services.values().flat_map(|service| &service.vips) {
        let addresses = vips.entry(network).or_default();
        addresses.insert(IpAddr::V4(vip.v4));
        addresses.extend(vip.v6.map(IpAddr::V6));
    }
    vips
}

fn blocks_by_node(intent: &Intent) -> BTreeMap<NodeId, BTreeSet<(Vni, IpNet)>> {
    let mut blocks: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for network in intent.networks.values() {
        for (number, owner) in intent.blocks.get(&network.vni).into_iter().flatten() {
            let (v4, v6) = network.block(*number);
            let owned = blocks.entry(*owner).or_default();
            owned.insert((network.vni, IpNet::V4(v4)));
            owned.extend(v6.map(|block| (network.vni, IpNet::V6(block))));
        }
    }
    blocks
}

fn single_addresses_by_node(intent: &Intent) -> BTreeMap<NodeId, BTreeSet<(Vni, IpAddr)>> {
    let mut singles: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for network in intent.networks.values() {
        let Some(ledger) = intent.fields.ledgers.get(&network.vni) else {
            continue;
        };
        for (offset, grant) in &ledger.grants {
            let Some(node) = grant.node else { continue };
            let owned = singles.entry(node).or_default();
            owned.insert((network.vni, IpAddr::V4(network.v4(*offset))));
            owned.extend(network.v6(*offset).map(|address| (network.vni, IpAddr::V6(address))));
        }
    }
    singles
}

/// Describes a local endpoint's interface. Returns `None` if the endpoint has lost its address or its network.
pub(crate) fn desired_endpoint(
    intent: &Intent,
    host: &HostFacts,
    endpoint: &Endpoint,
) -> Option<overlay::OverlayEndpoint> {
    let (_, network) = intent.network_by_vni(endpoint.vni)?;
    if endpoint.has_lost_address(intent, host.me) {
        return None;
    }

    let service = endpoint.service.as_ref().and_then(|name| intent.services.get(name));
    let resolvers = endpoint.dns.iter().copied();
    let link_local_resolvers =
        resolvers.filter(|server| model::link_local::can_be_closed(*server) && !network.internal);
    Some(overlay::OverlayEndpoint {
        vni: endpoint.vni,
        netns: endpoint.netns.clone(),
        interface: endpoint.interface.clone(),
        mac: endpoint_mac(network, endpoint.offset),
        v4: Some(network.v4(endpoint.offset)),
        v6: network.v6(endpoint.offset),
        extra: BTreeSet::new(),
        backend: endpoint.service.is_some() || endpoint.mapped_ports().next().is_some(),
        shared: endpoint.docker || endpoint.attachment.is_some() || endpoint.has_own_default_route,
        // Programs written for Swarm look for their host at the default gateway. Where Docker configures the
        // namespace too, its own default route wins.
        via_host: endpoint.follows_swarm && !endpoint.docker && underlay::holds_ipv4(host),
        link_local_resolvers: link_local_resolvers.collect(),
        is_proxy: model::proxy_reach::is_proxy_endpoint(endpoint.service.as_ref(), &endpoint.network),
        open_link_local: match service {
            Some(service) if !network.internal => model::link_local::opened(&service.spec).collect(),
            _ => Default::default(),
        },
    })
}
