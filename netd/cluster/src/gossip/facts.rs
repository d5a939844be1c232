//! Hands rows and health to the rest of the daemon and to the disk, whenever they have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{
    Shared,
    api::NodeHealth,
    ids::NodeId,
    row::{Row, RowKey},
};

use super::{GossipAction, GossipNode, SavedView};
use crate::rows::{Facts, SignedRow, grant};

impl GossipNode {
    pub(super) fn has_news(&self) -> bool {
        !self.dirty.is_empty() || self.health_dirty || self.facts.unreached != self.reach.unreached
    }

    pub(super) fn publish(&mut self) {
        let mut rows = None;
        for owner in std::mem::take(&mut self.dirty) {
            if self.withholds(owner) {
                self.withheld.insert(owner);
                continue;
            }
            let old = self.facts.rows.get(&owner);
            let is_regranted = self.regranted.remove(&owner);
            let has_passed = |row: &Shared<Row>| !is_regranted && old.and_then(|old| old.get(&row.key)) == Some(row);
            let all = self.table.rows_of(owner).map(SignedRow::shared);
            let new: BTreeMap<RowKey, Shared<Row>> = all
                .filter_map(|r| {
                    if has_passed(r) {
                        Some(r.clone())
                    } else {
                        self.granted(r)
                    }
                })
                .map(|r| (r.key.clone(), r))
                .collect();
            if old.map_or(new.is_empty(), |o| **o == new) {
                continue;
            }
            let rows = rows.get_or_insert_with(|| self.facts.rows.clone());
            match new.is_empty() {
                true => rows.remove(&owner),
                false => rows.insert(owner, Arc::new(new)),
            };
        }
        let dirty = std::mem::take(&mut self.health_dirty);
        let health = dirty
            .then(|| Shared::new(self.health()))
            .filter(|h| *h != self.facts.health);
        if rows.is_none() && health.is_none() && self.facts.unreached == self.reach.unreached {
            return;
        }
        self.unsaved = true;
        self.facts = Arc::new(Facts {
            rows: rows.unwrap_or_else(|| self.facts.rows.clone()),
            health: health.unwrap_or_else(|| self.facts.health.clone()),
            unreached: self.reach.unreached.clone(),
            seq: self.facts.seq + 1,
        });
        self.actions.push(GossipAction::Publish(self.facts.clone()));
    }

    /// A row that is granted whole shares its memory with the table.
    fn granted(&self, row: &Shared<Row>) -> Option<Shared<Row>> {
        let granted = grant::with_allowed_names(&self.intent, &self.names, row)?;
        Some(if granted == **row { row.clone() } else { granted.into() })
    }

    pub(super) fn save_view(&mut self, now: Duration) {
        if !std::mem::take(&mut self.unsaved) || self.leaving {
            return;
        }
        let living: BTreeSet<NodeId> = self.membership.living().map(|m| m.node).collect();
        let mut view = SavedView {
            members: self.membership.state(),
            health: self.health(),
            rows: Vec::new(),
            tunnels: self.reach.verdicts.clone(),
            verified: self.table.iter().count(),
        };
        view.members.retain(|m| living.contains(&m.member.node));
        for row in self.table.iter().chain(&self.pending) {
            row.encode(&mut view.rows);
        }
        self.schedule.saved(now, view.rows.len());
        self.actions.push(GossipAction::SaveView(view));
    }

    fn health(&self) -> BTreeMap<NodeId, NodeHealth> {
        let mut h = self.health.health();
        h.retain(|id, _| *id == self.me || self.intent.nodes.contains_key(id));
        h
    }
}
