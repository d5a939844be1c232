//! Finds the nodes that have a given host address.
//!
//! A node gossips only two of its addresses: the one for gossip and the one for the tunnel. For any other address,
//! the nodes must be asked.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use cluster::view;
use model::{NodeId, Proto};
use netd_gossip::facts;

use crate::{
    plan::publisher,
    source::{Source, View},
    step::{Nodes, Step},
};

/// Finds the node that has the address of `to`. Returns `None` for an address in an overlay or outside the cluster.
pub(crate) async fn find_owner(
    view: View<'_>,
    nodes: &impl Nodes,
    source: &Source,
    proto: Proto,
    to: SocketAddr,
) -> Option<NodeId> {
    let View { intent, facts, .. } = view;
    let address = to.ip();
    if address.is_loopback() {
        return source.node();
    }

    let gossips_address = |node: &NodeId| {
        facts::node_row(facts, *node).is_some_and(|row| [row.datapath_addr, row.gossip.ip()].contains(&address))
    };
    let known = intent
        .nodes
        .keys()
        .copied()
        .filter(gossips_address)
        // Nodes behind different NATs may have the same address. Prefer a live one, and then the client's own.
        .max_by_key(|node| {
            let is_client_behind_nat = intent.fields.is_behind_nat(*node) && Some(*node) == source.node();
            (facts::is_forwarding(facts, *node), is_client_behind_nat)
        });
    if known.is_some() || view::overlay_containing(intent, address).is_some() {
        return known;
    }

    // Without a published port, the address is unlikely to be another node's, so only the client's node is asked.
    let asked = match source.node() {
        Some(node) if publisher(intent, proto, to).is_none() => vec![node],
        _ => intent.nodes.keys().copied().collect(),
    };
    let owners = query_owners(nodes, asked, address).await;

    // If the client's own node is among them, the packet never leaves it.
    owners.into_iter().max_by_key(|node| Some(*node) == source.node())
}

/// Returns those of the `asked` nodes that have `address` on a device or, if none does, in a `local` route.
async fn query_owners(nodes: &impl Nodes, asked: Vec<NodeId>, address: IpAddr) -> Vec<NodeId> {
    let addresses = query_addresses(nodes, asked.clone()).await.into_iter();
    let mut owners = Vec::from_iter(addresses.filter(|(_, own)| *own == address).map(|(node, _)| node));
    if owners.is_empty() {
        let answers = nodes.ask_each::<bool>(asked, Step::HasLocalRoute { to: address }).await;
        for (node, has_route) in answers {
            if matches!(has_route, Ok(true)) {
                owners.push(node);
            }
        }
    }
    owners
}

/// Asks these nodes for their addresses. A node that does not answer is left out.
pub(crate) async fn query_addresses(nodes: &impl Nodes, asked: Vec<NodeId>) -> Vec<(NodeId, IpAddr)> {
    let answers = nodes
        .ask_each::<Vec<IpAddr>>(asked, Step::Addresses {})
        .await
        .into_iter();
    answers
        .flat_map(|(node, addresses)| {
            addresses
                .unwrap_or_default()
                .into_iter()
                .map(move |address| (node, address))
        })
        .collect()
}

/// Maps every address of the cluster's hosts to the names of the nodes that have it, to reveal duplicates.
///
/// A node that has lost its address to another one cannot be asked, so its gossiped address counts too. Nodes behind
/// NAT are left out, since their private addresses may repeat.
pub(crate) async fn owners_by_address(view: View<'_>, nodes: &impl Nodes) -> BTreeMap<IpAddr, Vec<String>> {
    let members: Vec<NodeId> = view.intent.nodes.keys().copied().collect();
    let mut addresses = query_addresses(nodes, members.clone()).await;
    addresses.extend(
        members
            .iter()
            .filter_map(|node| Some((*node, facts::node_row(view.facts, *node)?.datapath_addr))),
    );
    addresses.retain(|(node, _)| !view.intent.fields.is_behind_nat(*node));
    addresses.sort_unstable();
    addresses.dedup();

    let mut owners: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (node, address) in addresses {
        owners.entry(address).or_default().push(view.hostname(node));
    }
    owners
}
