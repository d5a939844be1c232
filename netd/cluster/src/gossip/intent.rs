//! Follows the intent: forgets removed nodes and finds the rows whose grants may have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{
    ids::{Name, NodeId},
    intent::Intent,
    ledger::Ledger,
};

use super::GossipNode;
use crate::{rows::names::NameCheck, view::each_difference};

impl GossipNode {
    pub(super) fn on_intent(&mut self, now: Duration, intent: Arc<Intent>) {
        self.regranted.extend(self.owners_to_recheck(&intent));
        self.dirty.extend(&self.regranted);
        self.highest = self
            .highest
            .max(intent.nodes.keys().next_back().copied().unwrap_or(NodeId(0)));
        self.reach.follow(now, self.me, &self.intent, &intent);
        let before = std::mem::replace(&mut self.intent, intent);
        self.names = NameCheck::default();
        // Rows loaded from disk wait for the first intent.
        if self.intent.revision == 0 {
            return;
        }
        if !before.nodes.same(&self.intent.nodes) && !before.nodes.keys().eq(self.intent.nodes.keys()) {
            self.follow_nodes(now, &before);
        }
        self.merge_pending(now);
    }

    fn follow_nodes(&mut self, now: Duration, before: &Intent) {
        let ids: BTreeSet<NodeId> = self.intent.nodes.keys().copied().collect();
        self.dirty.extend(self.table.retain(&self.intent));
        self.health.nodes(|id| ids.contains(&id), ids.iter().copied());
        self.health_dirty = true;
        // Nodes that SWIM met before the intent listed them.
        for node in self
            .membership
            .living_ids()
            .iter()
            .filter(|id| !before.nodes.contains_key(id))
        {
            self.health.up(*node);
        }
        self.deltas.retain(|id| ids.contains(&id));
        self.addrs.retain(|id, _| ids.contains(id));
        let highest = self.highest;
        self.membership
            .refuse(now, move |id| id <= highest && !ids.contains(&id));
    }

    /// The owners whose rows the new intent may accept or reject differently ([`crate::rows::grant`]).
    fn owners_to_recheck(&self, now: &Intent) -> Vec<NodeId> {
        let before = &self.intent;
        if before.confines_workers() != now.confines_workers()
            || before.networks != now.networks
            || (before.nodes.len() > 1) != (now.nodes.len() > 1)
        {
            return self.table.owners().collect();
        }
        let mut owners = Vec::from_iter(before.fields.nodes.diff(&now.fields.nodes).map(|(id, _, _)| *id));
        if !before.nodes.same(&now.nodes) {
            each_difference(&before.nodes, &now.nodes, |id, _, _| owners.push(*id));
        }
        let services = before.services.diff(&now.services).map(|(name, _, _)| name);
        let placed = before.placements.diff(&now.placements).map(|(name, _, _)| name);
        let left = before.leaving.diff(&now.leaving).map(|(name, _, _)| name);
        let changed: BTreeSet<&Name> = services.chain(placed).chain(left).collect();
        if !changed.is_empty() || !owners.is_empty() {
            owners.extend(self.table.owners_in(None).filter(|id| now.is_confined(*id)));
        }
        owners.extend(changed.into_iter().flat_map(|name| self.table.owners_in(Some(name))));
        owners.extend(changed_address_holders(before, now));
        owners
    }
}

/// The nodes that may have gained or lost an address. Both intents have the same networks.
fn changed_address_holders(before: &Intent, now: &Intent) -> Vec<NodeId> {
    let mut holders = Vec::new();
    if !before.blocks.same(&now.blocks) {
        let none = BTreeMap::new();
        for network in now.networks.values() {
            let [old, new] = [before, now].map(|intent| intent.blocks.get(&network.vni).unwrap_or(&none));
            each_difference(old, new, |_, was, is| {
                holders.extend(was.into_iter().chain(is).copied())
            });
        }
    }
    let empty = Ledger::default();
    for (vni, old, new) in before.fields.ledgers.diff(&now.fields.ledgers) {
        for (offset, _, _) in old.unwrap_or(&empty).grants.diff(&new.unwrap_or(&empty).grants) {
            holders.extend(
                [before, now]
                    .iter()
                    .filter_map(|intent| intent.address_holder(*vni, *offset)),
            );
        }
    }
    holders
}
