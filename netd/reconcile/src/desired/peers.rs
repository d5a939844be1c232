//! The identities that the policy program knows: whose address is which.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use cluster::{rows::Facts, view::node_row};
use ebpf_abi::{
    Addr,
    policy::{HERE, NODES, VIP},
};
use model::{Intent, Name, NodeId, RowBody};
use overlay::names::{GATEWAY4, GATEWAY6};
use policy::identity::{self, words};

use super::network::{HAIRPIN4, HAIRPIN6};

/// The nodes, and the VIPs and endpoints of `networks`.
pub(crate) fn all(
    intent: &Intent,
    facts: &Facts,
    networks: &BTreeSet<Name>,
    own: &BTreeSet<IpAddr>,
) -> BTreeMap<Addr, u64> {
    let rows = intent
        .nodes
        .keys()
        .filter(|node| !intent.is_confined(**node))
        .filter_map(|node| node_row(facts, *node));
    let nodes = rows
        .flat_map(|row| [row.datapath_addr, row.gossip.ip()])
        .chain(identity::node_addresses(intent));
    let mut peers = BTreeMap::from_iter(nodes.map(|address| (words(address), NODES)));
    let here = own
        .iter()
        .copied()
        .chain([HAIRPIN4.into(), HAIRPIN6.into(), GATEWAY4.into(), GATEWAY6.into()]);
    peers.extend(here.map(|address| (words(address), HERE)));
    for (name, service) in &intent.services {
        for (_, vip) in service.vips.iter().filter(|(network, _)| networks.contains(*network)) {
            let both = [vip.v4.into()].into_iter().chain(vip.v6.map(IpAddr::V6));
            peers.extend(both.map(|address| (words(address), identity::of(name) | VIP)));
        }
    }
    peers.extend(
        intent
            .nodes
            .keys()
            .flat_map(|node| of_node(intent, facts, networks, *node)),
    );
    peers
}

/// A row counts only while the log gives its address to its node. So a dead node's rows lend nobody their rights.
pub(crate) fn of_node(intent: &Intent, facts: &Facts, networks: &BTreeSet<Name>, node: NodeId) -> BTreeMap<Addr, u64> {
    let mut rows = Vec::from_iter(facts.rows.get(&node).into_iter().flat_map(|rows| rows.values()));
    rows.sort_by_key(|row| row.version);
    let mut peers = BTreeMap::new();
    for row in rows {
        if let RowBody::Endpoint(row) = &row.body
            && let Some((_, network)) = intent
                .network_by_vni(row.vni)
                .filter(|(name, _)| networks.contains(*name))
            && let Some(v4) = row.v4
            && let Some(offset) = network.offset_of(v4.into())
            && intent.address_holder(row.vni, offset) == Some(node)
        {
            let both = [v4.into()].into_iter().chain(network.v6(offset).map(IpAddr::V6));
            peers.extend(both.map(|address| (words(address), identity::of_endpoint(row.service.as_ref(), v4))));
        }
    }
    peers
}
