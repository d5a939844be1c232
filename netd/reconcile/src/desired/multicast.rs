//! Finds out who takes part in the multicast and broadcast of this node's networks.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::IpNet;
use model::{Intent, NodeId, Vni, intent::Network, row::Datapath};
use netd_agent::endpoints::endpoint_mac;
use netd_gossip::facts::{self, Facts};
use overlay::multicast::{LocalEndpoint, OuterAddresses, PeerNode, Segment};

use super::{ViewInputs, underlay};

/// Describes each network with an attached endpoint on this node. `tunnel_of` gives the ifindex of the VXLAN device
/// that sends for a network.
pub(crate) fn segments(view: &ViewInputs, tunnel_of: impl Fn(Vni) -> u32) -> Vec<Segment> {
    let mut segments = Vec::new();
    for (vni, endpoints) in local_endpoints(view) {
        let Some((_, network)) = view.intent.network_by_vni(vni) else {
            continue;
        };
        segments.push(Segment {
            vni,
            subnets: network.subnets().collect(),
            tunnel: tunnel_of(vni),
            endpoints,
            peers: prefixes_by_node(&view.intent, network)
                .into_iter()
                .filter_map(|(node, prefixes)| Some((node, describe_peer(view, vni, node, prefixes)?)))
                .collect(),
        });
    }
    segments
}

/// The attached endpoints of this node that take part, by network.
pub(crate) fn local_endpoints(view: &ViewInputs) -> BTreeMap<Vni, Vec<LocalEndpoint>> {
    let mut by_network: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (id, endpoint) in &view.endpoints {
        if let Some(veth) = view.host.ifindex.get(id)
            && let Some((_, network)) = view.intent.network_by_vni(endpoint.vni)
        {
            by_network.entry(network.vni).or_default().push(LocalEndpoint {
                v4: network.v4(endpoint.offset),
                v6: network.v6(endpoint.offset),
                mac: endpoint_mac(network, endpoint.offset),
                veth: *veth,
            });
        }
    }
    by_network
}

/// Whether both views have the same local endpoints, at the same veths.
pub(crate) fn has_same_endpoints(before: &ViewInputs, now: &ViewInputs) -> bool {
    let mut endpoints = before.endpoints.diff(&now.endpoints);
    before.host.ifindex == now.host.ifindex
        && endpoints.all(|(_, old, new)| {
            old.map(|endpoint| (endpoint.vni, endpoint.offset)) == new.map(|endpoint| (endpoint.vni, endpoint.offset))
        })
}

/// Whether `segments`, which are those of `before`, certainly still hold, apart from their local endpoints.
pub(crate) fn has_same_peers(before: &ViewInputs, now: &ViewInputs, segments: &[Segment]) -> bool {
    if segments.is_empty() {
        return true;
    }

    let mut changed_nodes = before.facts.rows.diff(&now.facts.rows).map(|(node, ..)| *node);
    now.has_same_topology(before)
        && before.facts.health == now.facts.health
        && changed_nodes.all(|node| {
            let mut networks = segments.iter().map(|segment| segment.vni);
            networks.all(|vni| has_endpoint(&before.facts, node, vni) == has_endpoint(&now.facts, node, vni))
        })
}

fn has_endpoint(facts: &Facts, node: NodeId, vni: Vni) -> bool {
    facts::endpoints_of(facts, node).any(|endpoint| endpoint.row.vni == vni)
}

/// The blocks and single addresses that the log gives to each node.
fn prefixes_by_node(intent: &Intent, network: &Network) -> BTreeMap<NodeId, Vec<IpNet>> {
    let mut prefixes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (number, node) in intent.blocks.get(&network.vni).into_iter().flatten() {
        let (v4, v6) = network.block(*number);
        let held = prefixes.entry(*node).or_default();
        held.push(IpNet::V4(v4));
        held.extend(v6.map(IpNet::V6));
    }

    let ledger = intent.fields.ledgers.get(&network.vni);
    for (offset, grant) in ledger.into_iter().flat_map(|ledger| &ledger.grants) {
        let Some(node) = grant.node else { continue };
        let held = prefixes.entry(node).or_default();
        held.push(IpNet::V4(network.v4(*offset).into()));
        held.extend(network.v6(*offset).map(|address| IpNet::V6(address.into())));
    }
    prefixes
}

/// Returns `None` for this node, and for one to which it has no tunnel.
fn describe_peer(view: &ViewInputs, vni: Vni, node: NodeId, prefixes: Vec<IpNet>) -> Option<PeerNode> {
    let ViewInputs {
        intent, facts, host, ..
    } = view;
    if node == host.me || !intent.nodes.contains_key(&node) {
        return None;
    }
    let row = facts::node_row(facts, node)?;
    let remote = underlay::tunnel_destination(intent, host, node, row).ok()?;

    let outer = match host.datapath {
        Datapath::Ipvs => None,
        // WireGuard's namespace has only one address to send from.
        Datapath::Ebpf if host.protection.phase.sends_encrypted() => Some(OuterAddresses {
            local: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            remote: overlay::inner_address(node).into(),
        }),
        Datapath::Ebpf => Some(OuterAddresses {
            local: host.vtep,
            remote,
        }),
    };
    Some(PeerNode {
        mac: row.mac,
        prefixes,
        receives: facts::is_forwarding(facts, node) && has_endpoint(facts, node, vni),
        outer,
    })
}
