//! Publishes the state of gossip as [`Facts`], and saves it for a restart.
//!
//! The row table holds every correctly signed row. The facts, which the rest of the daemon reads, hold only
//! the rows that the cluster's intent allows their owners (see [`grant`]), and the health of each node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{
    Map, Shared,
    api::NodeHealth,
    ids::NodeId,
    row::{Row, RowKey},
    verdict::{Fault, Verdict},
};

use super::{GossipAction, GossipLog, GossipNode, SavedView};
use crate::{
    facts::{Facts, Rows},
    membership::Liveness,
    rows::grant,
    verdict::spare_last_backends,
};

impl GossipNode {
    pub(super) fn has_changes(&self) -> bool {
        !self.dirty.is_empty()
            || !self.dirty_rows.is_empty()
            || self.health_dirty
            || self.facts.unreached != self.reach.unreached
            || self.facts.suspected != self.suspected()
    }

    /// Computes [`Facts::suspected`].
    fn suspected(&self) -> BTreeSet<NodeId> {
        let suspected = self.membership.suspected().chain(self.health.suspected());
        suspected.filter(|id| self.intent.nodes.contains_key(id)).collect()
    }

    /// Rebuilds the parts of the facts that are marked dirty, and publishes the result if it differs.
    pub(super) fn publish(&mut self) {
        let rows = self.take_changed_rows();
        let health_was_dirty = std::mem::take(&mut self.health_dirty);
        let mut health = None;
        if health_was_dirty {
            let current = Shared::new(self.health());
            if current != self.facts.health {
                health = Some(current);
            }
        }

        // New verdicts also mark the health dirty, so they may differ although nothing else does.
        let has_changed = rows.is_some() || health.is_some() || self.facts.unreached != self.reach.unreached;
        let suspected = self.suspected();
        let has_same_suspects = suspected == self.facts.suspected;
        if !has_changed && has_same_suspects && !health_was_dirty {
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
            suspected,
            seq: self.facts.seq + 1,
        };
        spare_last_backends(&mut facts, |service| self.table.owners_in(service).collect());
        if !has_changed && has_same_suspects && facts.verdicts == self.facts.verdicts {
            return;
        }

        let new_suspects = facts.suspected.difference(&self.facts.suspected);
        self.actions
            .extend(new_suspects.map(|node| GossipAction::Log(GossipLog::MemberSuspected(*node))));
        self.unsaved |= has_changed;
        self.facts = Arc::new(facts);
        self.actions.push(GossipAction::Publish(self.facts.clone()));
    }

    /// Returns the published rows with all dirty ones replaced, or `None` if none has changed.
    fn take_changed_rows(&mut self) -> Option<Map<NodeId, Rows>> {
        let mut dirty_rows = std::mem::take(&mut self.dirty_rows);
        for owner in std::mem::take(&mut self.dirty) {
            let in_table = self.table.rows_of(owner).map(|signed| &signed.row().key);
            let published = self.facts.rows.get(&owner).into_iter().flat_map(Map::keys);
            dirty_rows.insert(owner, in_table.chain(published).cloned().collect());
        }

        let mut changed = None;
        for (owner, keys) in dirty_rows {
            if self.must_withhold(owner) {
                self.withheld.insert(owner);
                continue;
            }

            let mut own_rows = self.facts.rows.get(&owner).cloned().unwrap_or_default();
            if !self.replace_rows(&mut own_rows, owner, keys) {
                continue;
            }
            let rows = changed.get_or_insert_with(|| self.facts.rows.clone());
            if own_rows.is_empty() {
                rows.remove(&owner);
            } else {
                rows.insert(owner, own_rows);
            }
        }
        changed
    }

    /// Sets the `keys` in `rows` to the rows of `owner` that the intent grants. Returns whether any has changed.
    fn replace_rows(&self, rows: &mut Rows, owner: NodeId, keys: BTreeSet<RowKey>) -> bool {
        let mut has_changed = false;
        for key in keys {
            let signed = self.table.get(owner, &key);
            let granted = signed.and_then(|signed| self.granted_part(signed.shared()));
            if rows.get(&key) == granted.as_ref() {
                continue;
            }

            has_changed = true;
            match granted {
                Some(row) => rows.insert(key, row),
                None => rows.remove(&key),
            };
        }
        has_changed
    }

    /// Returns the row as it takes effect, if at all. An unaltered row shares its memory with the table.
    fn granted_part(&self, row: &Shared<Row>) -> Option<Shared<Row>> {
        let granted = grant::with_allowed_names(&self.intent, &*self.names, row)?;
        Some(if granted == **row { row.clone() } else { granted.into() })
    }

    /// Asks the caller to write members, health and rows to disk, if they have changed.
    pub(super) fn save_view(&mut self, now: Duration) {
        if !std::mem::take(&mut self.unsaved) || self.leaving {
            return;
        }

        let living: BTreeSet<NodeId> = self.membership.living().map(|member| member.node).collect();
        let mut view = SavedView {
            members: self.membership.state(),
            health: self.health(),
            rows: Vec::new(),
            tunnels: self.reach.probe_results.clone(),
            verified: self.table.iter().count(),
        };
        view.members.retain(|state| living.contains(&state.member.node));
        // A suspicion is outdated by the next start.
        for state in &mut view.members {
            state.liveness = Liveness::Alive;
        }
        for row in self.table.iter().chain(&self.pending) {
            row.encode(&mut view.rows);
        }

        self.schedule.record_save(now, view.rows.len());
        self.actions.push(GossipAction::SaveView(view));
    }

    /// Returns the verdicts that still agree with SWIM and the pings, which may have newer information.
    fn current_verdicts(&self) -> impl Iterator<Item = (&NodeId, &Verdict)> {
        self.verdicts
            .iter()
            .filter(|(id, verdict)| match self.health.health_of(**id) {
                // Only a silent netd leads to these findings, so they are outdated once it answers.
                NodeHealth::Ready => {
                    let names_endpoints = !verdict.ended.is_empty() || !verdict.unwatched.is_empty();
                    !verdict.fault.is_some_and(Fault::means_node_down) && !names_endpoints && !verdict.is_locked
                }
                NodeHealth::DaemonDown => true,
                NodeHealth::Down | NodeHealth::Unknown => false,
            })
    }

    /// Returns the health of each member. A node that a verdict finds dead is down, even if its host answers.
    fn health(&self) -> BTreeMap<NodeId, NodeHealth> {
        let mut health = self.health.health();
        let judged_dead = self
            .current_verdicts()
            .filter(|(_, verdict)| verdict.fault.is_some_and(Fault::means_node_down));
        health.extend(judged_dead.map(|(id, _)| (*id, NodeHealth::Down)));
        health.retain(|id, _| *id == self.me || self.intent.nodes.contains_key(id));
        health
    }
}
