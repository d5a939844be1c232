//! Finds the nodes that have an address. Rows hold only those of gossip and the tunnel.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use cluster::view;
use model::{NodeId, Proto};

use crate::{
    plan::publisher,
    source::{Source, View},
    step::{Nodes, Step},
};

/// The node that has the address of `to`. Asks all nodes only where a further address of a node is likely.
pub(crate) async fn owner(
    view: View<'_>,
    nodes: &impl Nodes,
    source: &Source,
    proto: Proto,
    to: SocketAddr,
) -> Option<NodeId> {
    let (View { intent, facts, .. }, address) = (view, to.ip());
    if address.is_loopback() {
        return source.node();
    }
    let has = |node: &NodeId| {
        view::node_row(facts, *node).is_some_and(|row| [row.datapath_addr, row.gossip.ip()].contains(&address))
    };
    let known = intent
        .nodes
        .keys()
        .copied()
        .filter(has)
        // Nodes behind different NATs may have the same address.
        .max_by_key(|node| {
            (
                view::forwards(facts, *node),
                intent.fields.is_behind_nat(*node) && Some(*node) == source.node(),
            )
        });
    if known.is_some() || view::inside(intent, address).is_some() {
        return known;
    }
    let asked = match source.node() {
        Some(node) if publisher(intent, proto, to).is_none() => vec![node],
        _ => intent.nodes.keys().copied().collect(),
    };
    let all = of(nodes, asked.clone()).await.into_iter();
    let mut owners = Vec::from_iter(all.filter(|(_, own)| *own == address).map(|(node, _)| node));
    if owners.is_empty() {
        let answers = nodes.ask_each::<bool>(asked, Step::HasLocalRoute { to: address }).await;
        owners.extend(answers.into_iter().filter_map(|(node, has)| has.ok()?.then_some(node)));
    }
    owners.into_iter().max_by_key(|node| Some(*node) == source.node())
}

pub(crate) async fn of(nodes: &impl Nodes, asked: Vec<NodeId>) -> Vec<(NodeId, IpAddr)> {
    let answers = nodes
        .ask_each::<Vec<IpAddr>>(asked, Step::Addresses {})
        .await
        .into_iter();
    answers
        .flat_map(|(node, all)| all.unwrap_or_default().into_iter().map(move |a| (node, a)))
        .collect()
}

/// The host names of each address's nodes. A node that has lost its address to another one cannot be asked, so its
/// row counts too.
pub(crate) async fn owners(view: View<'_>, nodes: &impl Nodes) -> BTreeMap<IpAddr, Vec<String>> {
    let members: Vec<NodeId> = view.intent.nodes.keys().copied().collect();
    let mut all = of(nodes, members.clone()).await;
    all.extend(
        members
            .iter()
            .filter_map(|node| Some((*node, view::node_row(view.facts, *node)?.datapath_addr))),
    );
    all.retain(|(node, _)| !view.intent.fields.is_behind_nat(*node));
    all.sort_unstable();
    all.dedup();
    let mut owners: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (node, address) in all {
        owners.entry(address).or_default().push(view.name(node));
    }
    owners
}
