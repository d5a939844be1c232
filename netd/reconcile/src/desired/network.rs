//! Derives this node's desired overlay from the view.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use cluster::{
    rows::Facts,
    view::{node_row, some_translate_early},
};
use ipnet::IpNet;
use model::{EndpointId, Intent, Map, Name, NodeId, Vni};
use netd_agent::endpoints::{Endpoint, endpoint_mac, node_mac};

use super::{HostFacts, underlay};

/// Bytes of the outer headers: IPv4 20 or IPv6 40, UDP 8, VXLAN 8, inner Ethernet 14 (RFC 7348 5).
fn tunnel_overhead(underlay: IpAddr) -> u32 {
    if underlay.is_ipv4() { 50 } else { 70 }
}
const IPV6_MIN_MTU: u16 = 1280;
/// Source address when a task reaches itself through its VIP: the dummy address of RFC 7600. 169.254.0.0/16 would not
/// work, because the programs block it for tasks.
pub(super) const HAIRPIN4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
/// The same for IPv6, from the discard prefix (RFC 6666).
pub(super) const HAIRPIN6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0x6e, 0x6574, 0x64, 2);

/// The node's configuration flags for the eBPF programs.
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
    let mut blocks: BTreeMap<NodeId, BTreeSet<(Vni, IpNet)>> = BTreeMap::new();
    let mut vips: BTreeMap<&Name, BTreeSet<IpAddr>> = BTreeMap::new();
    for (name, vip) in intent.services.values().flat_map(|s| &s.vips) {
        let both = [Some(IpAddr::V4(vip.v4)), vip.v6.map(IpAddr::V6)];
        vips.entry(name).or_default().extend(both.into_iter().flatten());
    }
    let mut singles: BTreeMap<NodeId, BTreeSet<(Vni, IpAddr)>> = BTreeMap::new();
    let overhead = tunnel_overhead(host.vtep);
    // Never go below 576 bytes, which every IPv4 host must accept (RFC 791).
    let plain_mtu = u16::try_from(host.underlay_mtu.max(576 + overhead) - overhead).unwrap_or(u16::MAX);
    // Below its minimum the kernel would take the tasks' IPv6 addresses away. Full packets of such networks travel in fragments.
    let is_raised = plain_mtu < IPV6_MIN_MTU
        && host.protection.mtu.is_none()
        && intent.networks.values().any(|n| n.subnet6.is_some());
    let mut networks = BTreeMap::new();
    for (name, n) in &intent.networks {
        for (number, owner) in intent.blocks.get(&n.vni).into_iter().flatten() {
            let (v4, v6) = n.block(*number);
            let of = blocks.entry(*owner).or_default();
            of.insert((n.vni, v4.into()));
            of.extend(v6.map(|b| (n.vni, b.into())));
        }
        let grants = intent
            .fields
            .ledgers
            .get(&n.vni)
            .into_iter()
            .flat_map(|ledger| &ledger.grants);
        for (offset, node) in grants.filter_map(|(offset, grant)| Some((*offset, grant.node?))) {
            let of = singles.entry(node).or_default();
            of.insert((n.vni, n.v4(offset).into()));
            of.extend(n.v6(offset).map(|a| (n.vni, a.into())));
        }
        let network = overlay::OverlayNetwork {
            subnet: n.subnet,
            subnet6: n.subnet6,
            further_subnets: n.further_subnets.clone(),
            internal: n.internal,
            mtu: if is_raised && n.subnet6.is_none() {
                Some(n.mtu.map_or(plain_mtu, |mtu| mtu.min(plain_mtu)))
            } else {
                n.mtu
            },
            vips: vips.remove(name).unwrap_or_default(),
        };
        networks.insert(n.vni, network);
    }
    let remotes = intent.nodes.keys().filter(|id| **id != host.me).filter_map(|id| {
        let row = node_row(facts, *id)?;
        let vtep = underlay::tunnel_destination(intent, host, *id, row).ok()?;
        let blocks = blocks.get(id).cloned().unwrap_or_default();
        Some((
            *id,
            overlay::RemoteNode {
                vtep,
                mac: row.mac,
                blocks,
                singles: singles.get(id).cloned().unwrap_or_default(),
            },
        ))
    });
    let local = endpoints
        .iter()
        .filter_map(|(id, e)| Some((id.clone(), desired_endpoint(intent, host, e)?)));
    overlay::DesiredOverlay {
        node: Some(overlay::OverlayNode {
            vtep: host.vtep,
            own4: underlay::host_ipv4(host),
            vxlan_port: host.vxlan_port,
            mtu: host
                .protection
                .mtu
                .unwrap_or(if is_raised { IPV6_MIN_MTU } else { plain_mtu }),
            mac: node_mac(host.me),
            hairpin4: HAIRPIN4,
            hairpin6: HAIRPIN6,
            uplinks: host.ingress_devices.clone(),
            answers: host.reply_tables.clone(),
            blocks: blocks.get(&host.me).cloned().unwrap_or_default(),
            flags: config_flags(host, some_translate_early(intent, facts)),
        }),
        networks,
        endpoints: local.collect(),
        remotes: remotes.collect(),
        protection: host.protection.clone(),
    }
}

/// `None` for an endpoint that has lost its address or its network.
pub(crate) fn desired_endpoint(intent: &Intent, host: &HostFacts, e: &Endpoint) -> Option<overlay::OverlayEndpoint> {
    let network = intent.network_by_vni(e.vni)?.1;
    let service = e.service.as_ref().and_then(|name| intent.services.get(name));
    let wanted = overlay::OverlayEndpoint {
        vni: e.vni,
        netns: e.netns.clone(),
        interface: e.interface.clone(),
        mac: endpoint_mac(network, e.offset),
        v4: Some(network.v4(e.offset)),
        v6: network.v6(e.offset),
        extra: BTreeSet::new(),
        backend: e.service.is_some() || e.mapped_ports().next().is_some(),
        shared: e.docker || e.attachment.is_some(),
        via_host: e.follows_swarm && !e.docker && underlay::holds_ipv4(host),
        open_link_local: service
            .filter(|_| !network.internal)
            .map(|service| service.spec.fields.allow_link_local.clone())
            .unwrap_or_default(),
    };
    (!e.has_lost_address(intent, host.me)).then_some(wanted)
}
