//! Updates gossip when the intent changes, the cluster's desired state from the Raft log.
//!
//! The intent lists the members, so gossip forgets the nodes that leave it. It also grants each node the
//! addresses and task slots that its rows may claim. To avoid checking all rows after every change, this module
//! finds the owners and the single rows whose grants may differ.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{
    ids::{Name, NodeId},
    intent::{
        Intent,
        changes::{changed_services, gained_or_lost_slots},
    },
    ledger::Ledger,
    map::each_difference,
    row::{RowBody, RowKey},
};

use super::GossipNode;
use crate::rows::SignedRow;

impl GossipNode {
    pub(super) fn on_intent(&mut self, now: Duration, intent: Arc<Intent>) {
        self.dirty.extend(self.owners_to_recheck(&intent));
        for (owner, key) in self.rows_to_recheck(&intent) {
            self.dirty_rows.entry(owner).or_default().insert(key);
        }

        let highest_id = intent.nodes.keys().next_back().copied().unwrap_or(NodeId(0));
        self.highest_node_id = self.highest_node_id.max(highest_id);
        self.reach.on_intent(now, self.me, &self.intent, &intent);
        let before = std::mem::replace(&mut self.intent, intent);
        self.names.clear_cache();

        // Rows loaded from disk wait for the first intent.
        if self.intent.revision == 0 {
            return;
        }
        if !before.nodes.same(&self.intent.nodes) && !before.nodes.keys().eq(self.intent.nodes.keys()) {
            self.on_members_changed(now, &before);
        }
        self.merge_pending(now);
    }

    /// Starts tracking the nodes that have joined since `before`, and forgets those that were removed.
    fn on_members_changed(&mut self, now: Duration, before: &Intent) {
        let ids: BTreeSet<NodeId> = self.intent.nodes.keys().copied().collect();
        self.dirty.extend(self.table.retain(&self.intent));
        self.health.set_nodes(|id| ids.contains(&id), ids.iter().copied());
        self.health_dirty = true;

        // Nodes that SWIM met before the intent listed them.
        for node in self
            .membership
            .living_ids()
            .iter()
            .filter(|id| !before.nodes.contains_key(id))
        {
            self.health.on_member_up(*node);
        }

        self.deltas.retain(|id| ids.contains(&id));
        self.addrs.retain(|id, _| ids.contains(id));

        // Ids are assigned in ascending order. A higher one may be a new node that the intent will soon list.
        let highest = self.highest_node_id;
        self.membership
            .refuse_removed(now, move |id| id <= highest && !ids.contains(&id));
    }

    /// The owners whose rows the new intent may accept or reject differently ([`crate::rows::grant`]).
    fn owners_to_recheck(&self, after: &Intent) -> Vec<NodeId> {
        let before = &self.intent;
        // These changes can affect any row. For example, only a single node may use a loopback address.
        let confinement_changed = before.confines_workers() != after.confines_workers();
        let single_node_changed = (before.nodes.len() > 1) != (after.nodes.len() > 1);
        if confinement_changed || before.networks != after.networks || single_node_changed {
            return self.table.owners().collect();
        }

        let mut owners = Vec::from_iter(before.fields.nodes.diff(&after.fields.nodes).map(|(id, _, _)| *id));
        if !before.nodes.same(&after.nodes) {
            each_difference(&before.nodes, &after.nodes, |id, _, _| owners.push(*id));
        }

        let has_changed_service =
            before.services != after.services || changed_placements(before, after).next().is_some();
        if has_changed_service || !owners.is_empty() {
            // A confined (untrusted) worker's DNS aliases must not collide with the names of any service.
            owners.extend(self.table.owners_of_free_aliases().filter(|id| after.is_confined(*id)));
        }
        for service in changed_services(before, after) {
            owners.extend(self.table.owners_in(&service));
        }

        owners.extend(changed_address_holders(before, after));
        owners
    }

    /// The rows that claim a slot which their owner gains or loses with the new intent.
    fn rows_to_recheck(&self, after: &Intent) -> Vec<(NodeId, RowKey)> {
        let mut rows = Vec::new();
        for service in BTreeSet::from_iter(changed_placements(&self.intent, after)) {
            for owner in self.table.owners_in(service) {
                let slots = gained_or_lost_slots(&self.intent, after, service, owner);
                if slots.is_empty() {
                    continue;
                }

                for row in self.table.rows_of(owner).map(SignedRow::row) {
                    if let RowBody::Endpoint(endpoint) = &row.body
                        && endpoint.slot.is_some_and(|slot| slots.contains(slot))
                        && endpoint.service.as_ref() == Some(service)
                    {
                        rows.push((owner, row.key.clone()));
                    }
                }
            }
        }
        rows
    }
}

/// The services whose slots have moved. One may appear twice.
fn changed_placements<'a>(before: &'a Intent, after: &'a Intent) -> impl Iterator<Item = &'a Name> {
    let placed = before.placements.diff(&after.placements);
    placed.chain(before.leaving.diff(&after.leaving)).map(|(name, ..)| name)
}

/// The nodes that may have gained or lost an address. Both intents have the same networks.
fn changed_address_holders(before: &Intent, after: &Intent) -> Vec<NodeId> {
    let mut holders = Vec::new();
    if !before.blocks.same(&after.blocks) {
        let no_blocks = BTreeMap::new();
        for network in after.networks.values() {
            let old = before.blocks.get(&network.vni).unwrap_or(&no_blocks);
            let new = after.blocks.get(&network.vni).unwrap_or(&no_blocks);
            each_difference(old, new, |_, old_holder, new_holder| {
                holders.extend(old_holder.into_iter().chain(new_holder).copied())
            });
        }
    }

    // A ledger lists the addresses that are granted one by one, not as part of a block.
    let empty_ledger = Ledger::default();
    for (vni, old, new) in before.fields.ledgers.diff(&after.fields.ledgers) {
        let old = old.unwrap_or(&empty_ledger);
        let new = new.unwrap_or(&empty_ledger);
        for (offset, _, _) in old.grants.diff(&new.grants) {
            holders.extend(before.address_holder(*vni, *offset));
            holders.extend(after.address_holder(*vni, *offset));
        }
    }
    holders
}
