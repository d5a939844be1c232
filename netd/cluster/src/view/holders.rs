//! Finds the node that holds a floating address. [`crate::floating`] decides which one that is.

use std::net::IpAddr;

use model::{
    Intent, NodeId, RowBody, RowKey,
    floating::{AddressRow, AddressState},
};
use netd_gossip::facts::{Facts, is_forwarding};

/// Returns the living node that holds an address.
///
/// If a job moves the address, that is the node for which the job has last succeeded, provided that it has the address.
pub fn holder(intent: &Intent, facts: &Facts, address: IpAddr) -> Option<NodeId> {
    if !intent.fields.cluster.address_movers.contains_key(&address) {
        return elected_holder(facts, address);
    }
    let recorded = intent.fields.cluster.address_moves.get(&address)?.holder?;
    let mut rows = address_rows(facts, address).into_iter();
    let serves = rows.any(|(id, row)| id == recorded && has_address(row));
    (serves && is_forwarding(facts, recorded)).then_some(recorded)
}

/// Returns the winner of the election on the link: of the living nodes that claim the address, the one that took it last.
pub(crate) fn elected_holder(facts: &Facts, address: IpAddr) -> Option<NodeId> {
    let mut all = address_rows(facts, address);
    all.retain(|(id, row)| is_forwarding(facts, *id) && has_address(row));
    all.iter().max_by_key(|(_, row)| row.term).map(|(id, _)| *id)
}

/// The nodes on an address's link, dead ones too, in their order of succession.
pub fn address_rows(facts: &Facts, address: IpAddr) -> Vec<(NodeId, &AddressRow)> {
    let key = RowKey::Address(address);
    let found = facts.rows.iter().filter_map(|(id, rows)| match &rows.get(&key)?.body {
        RowBody::Address(row) => Some((*id, row)),
        _ => None,
    });
    let mut found: Vec<_> = found.collect();

    // Consecutive addresses begin at different nodes.
    let last_byte = match address {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(ip) => ip.octets()[15],
    };
    let first = usize::from(last_byte) % found.len().max(1);
    found.rotate_left(first);
    found
}

/// Whether the row's node has the address now.
pub(crate) fn has_address(row: &AddressRow) -> bool {
    matches!(row.state, AddressState::Holding | AddressState::Leaving)
}
