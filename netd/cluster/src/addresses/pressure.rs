//! The leader's steps to free an address that a command needs.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, NodeId,
    intent::BLOCK,
    ledger::{Grant, Owner},
};

use super::{
    allocator::Allocator,
    change::{AddressChange, AddressRequest},
    demand::Need,
    refusals,
    space::offsets_of,
};
use crate::{
    rows::Facts,
    view::{self, EndpointFact},
};

/// Blocks recalled in one step. Their nodes then need a manager for each new endpoint, so the others keep theirs.
const RECALLED_AT_ONCE: usize = 4;

/// What the leader knows beside the log.
#[derive(Debug)]
pub struct Observed<'a> {
    pub facts: &'a Facts,
    /// The living nodes, each with the revision that its kernel holds.
    pub applied: BTreeMap<NodeId, u64>,
}

#[derive(Debug)]
pub enum Step {
    /// Nothing more can be freed, or nothing need be. The log accepts or refuses the command.
    Proceed,
    Propose(AddressChange),
    /// Nodes are about to free an address.
    Wait,
    /// An endpoint has the address, according to its row.
    Held(ApiError),
}

struct Pressure<'a> {
    allocator: &'a Allocator<'a>,
    observed: &'a Observed<'a>,
    /// The endpoints that are not about to go, by offset.
    staying: BTreeMap<u32, EndpointFact<'a>>,
}

pub(crate) fn next_step(allocator: &Allocator<'_>, needs: &[Need], observed: &Observed<'_>) -> Step {
    let has_free = allocator.free().next().is_some();
    if needs.iter().all(|need| *need == Need::Any && has_free) {
        return Step::Proceed;
    }
    let network = allocator.space.network;
    let stays = |e: &EndpointFact<'_>| {
        let task = e.row.service.as_ref().zip(e.row.slot);
        e.row.vni == network.vni && task.is_none_or(|(service, slot)| allocator.intent.holds(service, e.node, slot))
    };
    let staying = view::endpoints(allocator.intent, observed.facts).filter(stays);
    let pressure = Pressure {
        allocator,
        observed,
        staying: staying.filter_map(|e| Some((network.offset(e.row.v4?)?, e))).collect(),
    };
    let steps = needs.iter().map(|need| match need {
        Need::Any if has_free => Step::Proceed,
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
    fn free_any(&self) -> Step {
        let Allocator {
            ledger, blocks, space, ..
        } = self.allocator;
        let applied = self.observed.applied.values().min().copied().unwrap_or(0);
        let quarantined = ledger.grants.values().filter(|grant| grant.is_quarantined());
        match quarantined.map(|grant| grant.since).min() {
            Some(since) if since <= applied => return Step::Propose(AddressChange::EndQuarantine(applied)),
            Some(_) => return Step::Wait,
            None => {}
        }
        let of_living = blocks.iter().filter(|(_, node)| self.lives(**node));
        let (recalled, mut roomy): (Vec<u32>, Vec<u32>) = of_living
            .map(|(block, _)| *block)
            .partition(|block| ledger.recalled.contains_key(block));
        if !recalled.is_empty() {
            return Step::Wait;
        }
        let room = |block: u32| {
            space
                .dynamic_in(block)
                .filter(|offset| !self.staying.contains_key(offset))
                .count()
        };
        roomy.retain(|block| room(*block) > 0);
        roomy.sort_by_cached_key(|block| room(*block));
        if !roomy.is_empty() {
            return Step::Propose(AddressChange::Recall(
                roomy.into_iter().rev().take(RECALLED_AT_ONCE).collect(),
            ));
        }
        if let Some((block, node)) = blocks.iter().find(|(_, node)| self.is_dead(**node)) {
            return self.split(*block, *node);
        }
        let mut step = Step::Proceed;
        for (offset, grant) in ledger
            .grants
            .iter()
            .filter(|(offset, grant)| self.is_leaving(**offset, grant))
        {
            match grant.node {
                Some(node) if self.is_dead(node) => return reclaim(node, *offset, grant),
                Some(node) if self.lives(node) => step = Step::Wait,
                _ => {}
            }
        }
        step
    }

    fn free_at(&self, offset: u32) -> Step {
        let Allocator {
            ledger,
            blocks,
            space,
            intent,
            ..
        } = self.allocator;
        if let Some(e) = self
            .staying
            .get(&offset)
            .filter(|e| e.row.slot.is_none() && !self.is_dead(e.node))
        {
            let name = e
                .row
                .extras
                .aliases
                .names()
                .first()
                .map_or(String::new(), |name| format!(" ({name})"));
            let holder = format!("the endpoint {}{name} on {}", e.id, refusals::hostname(intent, e.node));
            return Step::Held(refusals::held(space, offset, &holder));
        }
        if let Some(node) = blocks.get(&(offset / BLOCK)) {
            return self.split(offset / BLOCK, *node);
        }
        let borrowed = ledger
            .grants
            .get(&offset)
            .filter(|grant| !matches!(grant.owner, Owner::Fixed(..)));
        match borrowed.and_then(|grant| Some((grant, grant.node?))) {
            Some((grant, node)) if self.is_dead(node) => reclaim(node, offset, grant),
            Some((grant, node)) if self.lives(node) && self.is_leaving(offset, grant) => Step::Wait,
            _ => Step::Proceed,
        }
    }

    fn split(&self, block: u32, node: NodeId) -> Step {
        match self.allocator.ledger.recalled.get(&block) {
            None => Step::Propose(AddressChange::Recall(BTreeSet::from([block]))),
            Some(&recalled) if self.is_dead(node) => {
                // Its tasks have moved. Its other endpoints may come back with it.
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
            Some(_) if self.lives(node) => Step::Wait,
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

    fn lives(&self, node: NodeId) -> bool {
        self.observed.applied.contains_key(&node)
    }

    /// The log also marks a node as down that only lacks its runner or its daemon.
    fn is_dead(&self, node: NodeId) -> bool {
        self.allocator.is_down(node) && !view::forwards(self.observed.facts, node)
    }
}

fn reclaim(node: NodeId, offset: u32, grant: &Grant) -> Step {
    Step::Propose(AddressChange::Reclaim(
        node,
        AddressRequest::Return([(offset, grant.since)].into()),
    ))
}
