//! The leader's steps to free an address that a command needs.
//!
//! A network can lack a free address although few are in use: the others are in quarantine, in blocks that nodes hold,
//! or with dead nodes. Before the leader proposes such a command, it carries out [`next_step`] until that says to
//! proceed. To *recall* a block is to ask its node to *split* it: the node keeps only the addresses in use.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, NodeId,
    intent::BLOCK,
    ledger::{Grant, Owner},
};
use netd_gossip::facts::{self, EndpointFact, Facts};

use super::{
    allocator::Allocator,
    change::{AddressChange, AddressRequest},
    demand::Need,
    refusals,
    space::offsets_of,
};
use crate::view;

/// Blocks recalled in one step. Their nodes then need a manager for each new endpoint, so the others keep theirs.
const MAX_RECALLS_PER_STEP: usize = 4;

/// What the leader knows beside the log.
#[derive(Debug)]
pub struct Observed<'a> {
    pub facts: &'a Facts,
    /// The living nodes, each with the revision that its kernel holds.
    pub applied: BTreeMap<NodeId, u64>,
}

/// What the leader should do next.
#[derive(Debug)]
pub enum Step {
    /// Nothing more can be freed, or nothing need be. The log accepts or refuses the command.
    Proceed,
    /// Commit this change, then ask again.
    Propose(AddressChange),
    /// Nodes are about to free an address.
    Wait,
    /// Refuse the command: gossip shows that an endpoint has the address.
    Held(ApiError),
}

struct Pressure<'a> {
    allocator: &'a Allocator<'a>,
    observed: &'a Observed<'a>,
    /// The endpoints that are not about to go, by offset.
    staying: BTreeMap<u32, EndpointFact<'a>>,
}

/// Chooses the most urgent step towards meeting all `needs`.
pub(crate) fn next_step(allocator: &Allocator<'_>, needs: &[Need], observed: &Observed<'_>) -> Step {
    let has_free = allocator.free().next().is_some();
    if needs.iter().all(|need| *need == Need::Any && has_free) {
        return Step::Proceed;
    }

    let network = allocator.space.network;
    let stays = |endpoint: &EndpointFact<'_>| {
        let task = endpoint.row.service.as_ref().zip(endpoint.row.slot);
        endpoint.row.vni == network.vni
            && task.is_none_or(|(service, slot)| allocator.intent.holds(service, endpoint.node, slot))
    };
    let staying = view::endpoints(allocator.intent, observed.facts).filter(stays);
    let pressure = Pressure {
        allocator,
        observed,
        staying: staying
            .filter_map(|endpoint| Some((network.offset(endpoint.row.v4?)?, endpoint)))
            .collect(),
    };

    let steps = needs.iter().map(|need| match need {
        // Every step frees addresses into a quarantine, which does not end during a pause.
        Need::Any if has_free || allocator.paused_for().is_some() => Step::Proceed,
        Need::Any => pressure.free_any(),
        Need::At(offset) => pressure.free_at(*offset),
    });
    let most_urgent = steps.min_by_key(|step| match step {
        Step::Held(_) => 0,
        Step::Propose(_) => 1,
        Step::Wait => 2,
        Step::Proceed => 3,
    });
    most_urgent.unwrap_or(Step::Proceed)
}

impl Pressure<'_> {
    /// Chooses the least disruptive step that frees some address.
    fn free_any(&self) -> Step {
        self.end_quarantines()
            .or_else(|| self.recall_emptiest_blocks())
            .or_else(|| self.split_block_of_dead_node())
            .unwrap_or_else(|| self.collect_leaving_addresses())
    }

    /// Ends the quarantines whose start every living node has applied, or waits for that. `None` if there are none.
    fn end_quarantines(&self) -> Option<Step> {
        let quarantined = self
            .allocator
            .ledger
            .grants
            .values()
            .filter(|grant| grant.is_quarantined());
        let oldest = quarantined.map(|grant| grant.since).min()?;
        let applied = self.observed.applied.values().min().copied().unwrap_or(0);
        if oldest <= applied {
            Some(Step::Propose(AddressChange::EndQuarantine(applied)))
        } else {
            Some(Step::Wait)
        }
    }

    /// Recalls blocks from living nodes, or waits for an earlier recall. `None` if no block has an idle address.
    fn recall_emptiest_blocks(&self) -> Option<Step> {
        let Allocator { ledger, blocks, .. } = self.allocator;
        let mut candidates: Vec<u32> = blocks
            .iter()
            .filter(|(_, node)| self.is_alive(**node))
            .map(|(block, _)| *block)
            .collect();
        if candidates.iter().any(|block| ledger.recalled.contains_key(block)) {
            return Some(Step::Wait);
        }

        candidates.retain(|block| self.count_idle_addresses(*block) > 0);
        if candidates.is_empty() {
            return None;
        }
        candidates.sort_by_cached_key(|block| self.count_idle_addresses(*block));
        let emptiest = candidates.into_iter().rev().take(MAX_RECALLS_PER_STEP).collect();
        Some(Step::Propose(AddressChange::Recall(emptiest)))
    }

    fn count_idle_addresses(&self, block: u32) -> usize {
        self.allocator
            .space
            .dynamic_in(block)
            .filter(|offset| !self.staying.contains_key(offset))
            .count()
    }

    fn split_block_of_dead_node(&self) -> Option<Step> {
        let (block, node) = self.allocator.blocks.iter().find(|(_, node)| self.is_dead(**node))?;
        Some(self.split_block(*block, *node))
    }

    /// Reclaims an address that a dead node should have returned, or else waits for a living node to return one.
    fn collect_leaving_addresses(&self) -> Step {
        let mut step = Step::Proceed;
        for (offset, grant) in &self.allocator.ledger.grants {
            if !self.is_leaving(*offset, grant) {
                continue;
            }
            match grant.node {
                Some(node) if self.is_dead(node) => return reclaim_address(node, *offset, grant),
                Some(node) if self.is_alive(node) => step = Step::Wait,
                _ => {}
            }
        }
        step
    }

    /// Chooses the step that frees this specific address.
    fn free_at(&self, offset: u32) -> Step {
        if let Some(error) = self.standalone_holder_error(offset) {
            return Step::Held(error);
        }

        let Allocator { ledger, blocks, .. } = self.allocator;
        if let Some(node) = blocks.get(&(offset / BLOCK)) {
            return self.split_block(offset / BLOCK, *node);
        }

        // A fixed address stays with its service even when a node returns it, so no step would free it.
        let borrowed = ledger
            .grants
            .get(&offset)
            .filter(|grant| !matches!(grant.owner, Owner::Fixed(..)));
        match borrowed.and_then(|grant| Some((grant, grant.node?))) {
            Some((grant, node)) if self.is_dead(node) => reclaim_address(node, offset, grant),
            Some((grant, node)) if self.is_alive(node) && self.is_leaving(offset, grant) => Step::Wait,
            _ => Step::Proceed,
        }
    }

    /// The refusal for an address that an endpoint of no task is using. `None` if there is no such endpoint, or its
    /// node is dead.
    fn standalone_holder_error(&self, offset: u32) -> Option<ApiError> {
        let endpoint = self.staying.get(&offset)?;
        if endpoint.row.slot.is_some() || self.is_dead(endpoint.node) {
            return None;
        }

        let aliases = endpoint.row.extras.aliases.names();
        let name = aliases.first().map_or(String::new(), |name| format!(" ({name})"));
        let hostname = refusals::hostname(self.allocator.intent, endpoint.node);
        let holder = format!("the endpoint {}{name} on {hostname}", endpoint.id);
        Some(refusals::address_in_use(&self.allocator.space, offset, &holder))
    }

    /// Recalls a block, then waits for its node to split it. The leader splits it in the name of a dead node.
    fn split_block(&self, block: u32, node: NodeId) -> Step {
        match self.allocator.ledger.recalled.get(&block) {
            None => Step::Propose(AddressChange::Recall(BTreeSet::from([block]))),
            Some(&recalled) if self.is_dead(node) => {
                // The node's tasks have moved. Its other endpoints may come back with it, so they keep their addresses.
                let in_use = self
                    .staying
                    .range(offsets_of(block))
                    .map(|(offset, _)| (*offset, None))
                    .collect();
                Step::Propose(AddressChange::Reclaim(
                    node,
                    AddressRequest::Split {
                        block,
                        recalled,
                        in_use,
                    },
                ))
            }
            Some(_) if self.is_alive(node) => Step::Wait,
            // The node will not answer, but may still use its addresses, so the block cannot be freed.
            Some(_) => Step::Proceed,
        }
    }

    /// Whether a borrowed address is due to be returned.
    fn is_leaving(&self, offset: u32, grant: &Grant) -> bool {
        match (&grant.owner, grant.node) {
            (Owner::Task(service, slot), Some(node)) => !self.allocator.intent.holds(service, node, *slot),
            (Owner::Endpoint, _) => !self.staying.contains_key(&offset),
            _ => false,
        }
    }

    fn is_alive(&self, node: NodeId) -> bool {
        self.observed.applied.contains_key(&node)
    }

    /// Whether a node is down and forwards no traffic. The log alone cannot tell: it also marks a node as down that
    /// only lacks its runner or its daemon. A node can be neither alive nor dead.
    fn is_dead(&self, node: NodeId) -> bool {
        self.allocator.is_down(node) && !facts::is_forwarding(self.observed.facts, node)
    }
}

fn reclaim_address(node: NodeId, offset: u32, grant: &Grant) -> Step {
    Step::Propose(AddressChange::Reclaim(
        node,
        AddressRequest::Return([(offset, grant.since)].into()),
    ))
}
