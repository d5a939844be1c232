//! Checks that the cluster has converged after the last fault.

use cluster::fences;
use model::{api::NodeHealth, ledger::Owner};
use netd_gossip::rows::grant;

use super::*;

impl World {
    /// Checks that all agents agree and that the intent is realised.
    pub(crate) fn agents_agree(&self) -> Result<(), String> {
        let intent = self.oracle.state.intent();
        let mut first = None;
        for (i, h) in self.hosts.iter().enumerate() {
            let (Some(a), Some(me)) = (h.agent.as_ref(), h.node) else {
                continue;
            };
            if h.removed || !intent.nodes.contains_key(&me) {
                continue;
            }
            if let Some(id) = a.gossip.table().owners().find(|id| !intent.nodes.contains_key(id)) {
                return Err(format!("host {i} keeps rows of {id}, which was removed"));
            }
            let root = a.gossip.table().root();
            if *first.get_or_insert(root) != root {
                return Err(format!("host {i} has other rows than the first"));
            }
            let facts = a.gossip.facts();
            let granted = a
                .gossip
                .table()
                .iter()
                .filter_map(|r| grant::effective(&intent, r.row()));
            if !granted.eq(facts
                .rows
                .values()
                .flat_map(|rows| rows.values().map(|row| model::Row::clone(row))))
            {
                return Err(format!("host {i} publishes other rows than the intent grants"));
            }
            if let Some(id) = intent
                .nodes
                .keys()
                .find(|id| facts.health.get(id) != Some(&NodeHealth::Ready))
            {
                return Err(format!("host {i} sees {id} as {:?}", facts.health.get(id)));
            }
            if let Some(id) = facts.suspected.first() {
                return Err(format!("host {i} still suspects {id}"));
            }
            let rows = a
                .gossip
                .table()
                .rows_of(me)
                .filter(|r| matches!(r.row().body, RowBody::Endpoint(_)));
            let rows = rows.count();
            let tasks = intent.tasks_on(me);
            let slots = tasks
                .filter(|(name, _, slot)| !runs_elsewhere(&intent, name, me, *slot))
                .filter(|(name, _, slot)| fences::conflicting_writer(&intent, name, *slot, me, true).is_none())
                .count();
            if rows != slots && !self.blocks_are_short(&intent) {
                return Err(format!("host {i} has {rows} endpoints, {slots} tasks are placed there"));
            }
        }
        Ok(())
    }

    /// Whether nothing is being replaced or moved any more.
    pub(crate) fn nothing_rolls(&self) -> Result<(), String> {
        let intent = self.oracle.state.intent();
        if !self.script.shape.agents || self.blocks_are_short(&intent) {
            return Ok(());
        }
        for (name, s) in &intent.services {
            if s.rollout.as_ref().is_some_and(|r| r.is_moving()) {
                let (placed, leaving) = (intent.placements.get(name), intent.leaving.get(name));
                return Err(format!(
                    "{name} is still being changed: {:?}, placed {placed:?}, leaving {leaving:?}",
                    s.rollout
                ));
            }
            let moves = intent.leaving.get(name).into_iter().flat_map(|l| l.values());
            let placed = intent.placements.get(name);
            let here = |slot: u32| placed.is_some_and(|p| p.values().any(|s| s.contains(slot)));
            if let Some(slot) = moves.flat_map(|s| s.iter()).find(|s| here(*s)) {
                return Err(format!("slot {slot} of {name} still goes on where it was"));
            }
        }
        Ok(())
    }

    /// Whether some network has no block left, or with a ledger no address: then not every task gets an address.
    fn blocks_are_short(&self, intent: &Intent) -> bool {
        intent.networks.values().any(|n| {
            if let Some(ledger) = intent.fields.ledgers.get(&n.vni) {
                let taken = ledger.grants.values().filter(|grant| !grant.is_quarantined());
                return taken.count() as u32 == n.size() - 2;
            }
            let given = intent.blocks.get(&n.vni).map_or(0, BTreeMap::len);
            let resting = self.oracle.resting_blocks(n.vni);
            given + resting >= n.block_numbers().len()
        })
    }
}

/// A slot that no node can take may be leaving two nodes. Its fixed address allows a task on only one of them.
fn runs_elsewhere(intent: &Intent, service: &Name, me: NodeId, slot: u32) -> bool {
    let is_placed_here = intent.slots(service, me).is_some_and(|slots| slots.contains(slot));
    let owner = Owner::Fixed(service.clone(), Some(slot));
    let grants = intent.fields.ledgers.values().flat_map(|ledger| ledger.grants.values());
    let mut holders = grants
        .filter(|grant| grant.owner == owner)
        .filter_map(|grant| grant.node);
    !is_placed_here && holders.any(|node| node != me && intent.holds(service, node, slot))
}
