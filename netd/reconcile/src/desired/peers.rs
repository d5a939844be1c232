//! Builds the policy program's map `peers`, which gives each known address its identity.
//!
//! An identity is the number by which rules refer to a service or an endpoint. [`NODES`] stands for any member of the
//! cluster, and [`HERE`] for this host. The flag [`VIP`] marks a service's virtual address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ebpf_abi::{
    Addr,
    policy::{HERE, NODES, VIP},
};
use model::{Intent, Name, NodeId, RowBody};
use netd_gossip::facts::{Facts, node_row};
use overlay::names::{GATEWAY4, GATEWAY6};
use policy::identity::{self, encode_address};

use super::network::{HAIRPIN4, HAIRPIN6};

/// Returns the identities of the nodes, and of the VIPs and endpoints on `networks`.
pub(crate) fn all_identities(
    intent: &Intent,
    facts: &Facts,
    networks: &BTreeSet<Name>,
    host_addresses: &BTreeSet<IpAddr>,
) -> BTreeMap<Addr, u64> {
    // A node's further addresses get no identity, since a stranger near this node may have the same private one.
    let rows = intent
        .nodes
        .keys()
        .filter(|node| !intent.is_confined(**node))
        .filter_map(|node| node_row(facts, *node));
    let nodes = rows
        .flat_map(|row| [row.datapath_addr, row.gossip.ip()])
        .chain(identity::node_addresses(intent));
    let mut peers = BTreeMap::from_iter(nodes.map(|address| (encode_address(address), NODES)));

    let local_addresses =
        host_addresses
            .iter()
            .copied()
            .chain([HAIRPIN4.into(), HAIRPIN6.into(), GATEWAY4.into(), GATEWAY6.into()]);
    peers.extend(local_addresses.map(|address| (encode_address(address), HERE)));

    for network in networks.iter().filter_map(|name| intent.networks.get(name)) {
        let sources = overlay::ipvs::hairpin_sources(network.subnet, network.subnet6);
        peers.extend(sources.map(|address| (encode_address(address), HERE)));
    }

    for (name, service) in &intent.services {
        for (_, vip) in service.vips.iter().filter(|(network, _)| networks.contains(*network)) {
            let addresses = [vip.v4.into()].into_iter().chain(vip.v6.map(IpAddr::V6));
            peers.extend(addresses.map(|address| (encode_address(address), identity::of(name) | VIP)));
        }
    }

    for node in intent.nodes.keys() {
        peers.extend(endpoint_identities(intent, facts, networks, *node));
    }
    peers
}

/// Returns the identities of one node's endpoints on `networks`, from the rows that it has gossiped.
///
/// A row counts only while the intent assigns its address to that node. Otherwise the next holder of a dead node's
/// address would inherit the rights of the old endpoint.
pub(crate) fn endpoint_identities(
    intent: &Intent,
    facts: &Facts,
    networks: &BTreeSet<Name>,
    node: NodeId,
) -> BTreeMap<Addr, u64> {
    let mut rows = Vec::from_iter(facts.rows.get(&node).into_iter().flat_map(|rows| rows.values()));
    // Of two rows with the same address, the newer one wins.
    rows.sort_by_key(|row| row.version);

    let mut peers = BTreeMap::new();
    for row in rows {
        let RowBody::Endpoint(endpoint) = &row.body else {
            continue;
        };
        let Some((name, network)) = intent.network_by_vni(endpoint.vni) else {
            continue;
        };
        let Some(v4) = endpoint.v4 else { continue };

        if networks.contains(name)
            && let Some(offset) = network.offset_of(v4.into())
            && intent.address_holder(endpoint.vni, offset) == Some(node)
        {
            let identity = identity::of_endpoint(endpoint.service.as_ref(), v4);
            peers.insert(encode_address(IpAddr::V4(v4)), identity);
            if let Some(v6) = network.v6(offset) {
                peers.insert(encode_address(IpAddr::V6(v6)), identity);
            }
        }
    }
    peers
}
