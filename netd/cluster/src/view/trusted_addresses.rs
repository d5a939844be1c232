//! The addresses that nodes name as their own in their rows, and to which a rule of policy for `nodes` leads.
//!
//! A confined worker's word does not count. It could otherwise open any address to the tasks that have such a rule.

use std::{collections::BTreeSet, net::IpAddr};

use model::{Intent, NodeId, NodeRow};
use netd_gossip::facts::{Facts, node_row};

/// The addresses to which such a rule leads from `client_node`, or from every node if that is `None`.
pub fn trusted_node_addresses(intent: &Intent, facts: &Facts, client_node: Option<NodeId>) -> BTreeSet<IpAddr> {
    let mut addresses = further_node_addresses(intent, facts);
    for row in trusted_rows(intent, facts) {
        addresses.extend([row.datapath_addr, row.gossip.ip()]);
    }

    // The rule covers all addresses of the client's own node.
    let of_own_node = intent
        .nodes
        .keys()
        .filter(|node| client_node.is_none_or(|client_node| client_node == **node))
        .filter_map(|node| node_row(facts, *node))
        .map(|row| BTreeSet::from_iter(row.other_addresses.iter().copied()))
        .reduce(|common, of_next| &common & &of_next);
    addresses.extend(of_own_node.into_iter().flatten());
    addresses
}

/// The addresses of other nodes that such a rule covers only as destinations.
///
/// Private IPv4 addresses (RFC 1918) are left out: 192.168.1.1 may be a bridge on one node, and the router at another
/// node's site.
pub fn further_node_addresses(intent: &Intent, facts: &Facts) -> BTreeSet<IpAddr> {
    trusted_rows(intent, facts)
        .flat_map(|row| row.other_addresses.iter().copied())
        .filter(|address| !matches!(address, IpAddr::V4(address) if address.is_private()))
        .collect()
}

fn trusted_rows<'a>(intent: &Intent, facts: &'a Facts) -> impl Iterator<Item = &'a NodeRow> {
    let trusted = intent.nodes.keys().filter(|node| !intent.is_confined(**node));
    trusted.filter_map(|node| node_row(facts, *node))
}

#[cfg(test)]
mod tests;
