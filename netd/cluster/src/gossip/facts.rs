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
    verdict::{Fault, Verdict},
};

use super::{GossipAction, GossipNode, SavedView};
use crate::{
    rows::{Facts, SignedRow, grant},
    verdict::spare_last_backends,
};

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
            // Both are sorted by key.
            let mut passed = old
                .filter(|_| !is_regranted)
                .into_iter()
                .flat_map(|old| old.values())
                .peekable();
            let mut has_passed = |row: &Shared<Row>| {
                while passed.next_if(|old| !old.same(row) && old.key < row.key).is_some() {}
                passed.next_if(|old| *old == row).is_some()
            };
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
        let has_changed = rows.is_some() || health.is_some() || self.facts.unreached != self.reach.unreached;
        if !has_changed && !dirty {
            return;
        }
        let mut facts = Facts {
            rows: rows.unwrap_or_else(|| self.facts.rows.clone()),
            health: health.unwrap_or_else(|| self.facts.health.clone()),
            unreached: self.reach.unreached.clone(),
            verdicts: self
                .current_verdicts()
                .map(|(id, verdict)| (*id, verdict.clone()))
                .collect(),
            seq: self.facts.seq + 1,
        };
        spare_last_backends(&mut facts, |service| self.table.owners_in(Some(service)).collect());
        if !has_changed && facts.verdicts == self.facts.verdicts {
            return;
        }
        self.unsaved |= has_changed;
        self.facts = Arc::new(facts);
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

    /// Leaves out those that gossip has overtaken since the judge's last tick.
    fn current_verdicts(&self) -> impl Iterator<Item = (&NodeId, &Verdict)> {
        self.verdicts.iter().filter(|(id, verdict)| match self.health.of(**id) {
            NodeHealth::Ready => {
                !verdict.fault.is_some_and(Fault::is_death) && verdict.ended.is_empty() && !verdict.is_locked
            }
            NodeHealth::DaemonDown => true,
            NodeHealth::Down | NodeHealth::Unknown => false,
        })
    }

    fn health(&self) -> BTreeMap<NodeId, NodeHealth> {
        let mut h = self.health.health();
        let convicted = self
            .current_verdicts()
            .filter(|(_, verdict)| verdict.fault.is_some_and(Fault::is_death));
        h.extend(convicted.map(|(id, _)| (*id, NodeHealth::Down)));
        h.retain(|id, _| *id == self.me || self.intent.nodes.contains_key(id));
        h
    }
}
