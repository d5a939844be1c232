//! Follows the intent: forgets removed nodes and finds the rows whose grants may have changed.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use model::{
    ids::{Name, NodeId},
    intent::Intent,
    row::RowBody,
};

use super::GossipNode;
use crate::rows::{
    SignedRow,
    names::{NameCheck, depends_on_all_services},
};

impl GossipNode {
    pub(super) fn on_intent(&mut self, now: Duration, intent: Arc<Intent>) {
        let nodes = |i: &Intent| i.nodes.keys().copied().collect::<BTreeSet<_>>();
        let ids = nodes(&intent);
        let before = nodes(&self.intent);
        let changed = before != ids;
        let new: BTreeSet<NodeId> = ids.difference(&before).copied().collect();
        self.highest = self.highest.max(ids.last().copied().unwrap_or(NodeId(0)));
        let owners_to_recheck = self.owners_to_recheck(&intent);
        self.reach.follow(now, self.me, &self.intent, &intent);
        self.intent = intent;
        self.names = NameCheck::default();
        if self.intent.revision > 0 && changed {
            for gone in self.table.retain(&self.intent) {
                self.dirty.insert(gone);
            }
            self.health.nodes(|id| ids.contains(&id), ids.iter().copied());
            // Nodes that SWIM met before the intent listed them.
            let met = self.membership.living().map(|m| m.node);
            for node in met.filter(|n| new.contains(n)).collect::<Vec<_>>() {
                self.health.up(node);
            }
            self.deltas.retain(|id| ids.contains(&id));
            self.addrs.retain(|id, _| ids.contains(id));
            let highest = self.highest;
            self.membership
                .refuse(now, move |id| id <= highest && !ids.contains(&id));
        }
        // Rows loaded from disk wait for the first intent.
        if self.intent.revision > 0 {
            for row in std::mem::take(&mut self.pending) {
                self.merge(now, row, None);
            }
        }
        self.dirty.extend(owners_to_recheck);
        self.health_dirty = true;
    }

    /// The owners whose rows the new intent may accept or reject differently ([`grant`]).
    fn owners_to_recheck(&self, now: &Intent) -> Vec<NodeId> {
        let before = &self.intent;
        let same_access = before.confines_workers() == now.confines_workers()
            && before
                .fields
                .nodes
                .diff(&now.fields.nodes)
                .all(|(id, _, _)| before.is_confined(*id) == now.is_confined(*id));
        if !same_access
            || before.nodes != now.nodes
            || before.networks != now.networks
            || !before.has_same_address_holders(now)
        {
            return self.table.owners().collect();
        }
        let services = before.services.diff(&now.services).map(|(name, _, _)| name);
        let placed = before.placements.diff(&now.placements).map(|(name, _, _)| name);
        let left = before.leaving.diff(&now.leaving).map(|(name, _, _)| name);
        let changed: BTreeSet<&Name> = services.chain(placed).chain(left).collect();
        let concerned = |row: &SignedRow| match &row.row().body {
            RowBody::Endpoint(e) if depends_on_all_services(e) && now.is_confined(row.row().owner) => {
                !changed.is_empty()
            }
            RowBody::Endpoint(e) => e.service.as_ref().is_some_and(|name| changed.contains(name)),
            RowBody::Node(_) | RowBody::Address(_) | RowBody::Tombstone => false,
        };
        let owners = self.table.owners();
        owners.filter(|id| self.table.rows_of(*id).any(concerned)).collect()
    }
}
