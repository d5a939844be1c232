//! A node's side of the ledger: which single addresses it may use, and which it must give up.

use std::collections::BTreeMap;

use model::{
    Intent, NodeId, Vni,
    ledger::{Grant, Owner},
};
use serde::{Deserialize, Serialize};

use super::{
    change::{AddressRequest, InUse, Want},
    demand::SlotRule,
    space::{AddressSpace, offsets_of},
};
use crate::recovery::EPOCH;

/// Whether the log has taken an address from a node that chose it at the revision `chosen_at`.
pub fn is_lost(intent: &Intent, me: NodeId, vni: Vni, offset: u32, chosen_at: u64) -> bool {
    // Without a ledger, only a restore takes a block that is in use.
    (intent.fields.ledgers.contains_key(&vni) || intent.revision / EPOCH > chosen_at / EPOCH)
        && intent.revision >= chosen_at
        && intent.address_holder(vni, offset) != Some(me)
}

/// What a node has given up in one network. It must be on disk before a manager hears of it, because the node may
/// restart with an older view.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Returned {
    /// The revision of the view in which the node last gave something up. It takes no address from an older view.
    revision: u64,
    /// Offsets that this view still grants, each with the `since` of its grant.
    addresses: BTreeMap<u32, u64>,
}

impl Returned {
    /// Whether new endpoints may get addresses from one of the node's blocks.
    pub fn may_use_block(&self, intent: &Intent, vni: Vni, block: u32) -> bool {
        let ledger = intent.fields.ledgers.get(&vni);
        intent.revision >= self.revision && ledger.is_none_or(|ledger| !ledger.recalled.contains_key(&block))
    }

    /// The node's single addresses that suit a new endpoint. Older endpoints may still use them.
    pub fn suitable(&self, intent: &Intent, space: &AddressSpace<'_>, me: NodeId, want: &Want) -> Vec<u32> {
        let suits = |offset: u32, grant: &Grant| match want {
            Want::Any => grant.owner == Owner::Endpoint && space.is_dynamic(offset),
            Want::At(wanted) => grant.owner == Owner::Endpoint && offset == *wanted,
            Want::Task(service, slot) => {
                grant.owner.task() == Some((service, *slot)) && serves_slot(intent, space, me, offset, grant)
            }
        };
        let ledger = intent
            .fields
            .ledgers
            .get(&space.network.vni)
            .filter(|_| intent.revision >= self.revision);
        let held = ledger.into_iter().flat_map(|ledger| ledger.held_by(me));
        let usable = held.filter(|(offset, grant)| !self.has(*offset, grant) && suits(*offset, grant));
        usable.map(|(offset, _)| offset).collect()
    }

    /// Notes what is due, and returns the requests that the log has not applied yet. `is_awaited` protects an address
    /// that was granted for an endpoint which does not exist yet.
    pub fn give_up(
        &mut self,
        intent: &Intent,
        space: &AddressSpace<'_>,
        me: NodeId,
        in_use: &InUse,
        is_awaited: impl Fn(u32) -> bool,
    ) -> Vec<AddressRequest> {
        let vni = space.network.vni;
        let Some(ledger) = intent
            .fields
            .ledgers
            .get(&vni)
            .filter(|_| intent.revision >= self.revision)
        else {
            return Vec::new();
        };
        let mut requests = Vec::new();
        for (&block, &recalled) in &ledger.recalled {
            if intent.address_holder(vni, offsets_of(block).start) == Some(me) {
                let in_use = in_use
                    .range(offsets_of(block))
                    .map(|(offset, task)| (*offset, task.clone()))
                    .collect();
                requests.push(AddressRequest::Split {
                    block,
                    recalled,
                    in_use,
                });
            }
        }
        let is_needed = |offset: u32, grant: &Grant| {
            in_use.contains_key(&offset)
                || serves_slot(intent, space, me, offset, grant)
                || (grant.owner == Owner::Endpoint && is_awaited(offset))
        };
        let due = ledger
            .held_by(me)
            .filter(|(offset, grant)| self.has(*offset, grant) || !is_needed(*offset, grant));
        let due: BTreeMap<u32, u64> = due.map(|(offset, grant)| (offset, grant.since)).collect();
        if !due.is_empty() {
            requests.push(AddressRequest::Return(due.clone()));
        }
        if !requests.is_empty() {
            self.revision = intent.revision;
            self.addresses = due;
        }
        requests
    }

    /// Whether the network may be unknown to `intent` only because that is old.
    pub fn is_newer_than(&self, intent: &Intent) -> bool {
        self.revision > intent.revision
    }

    fn has(&self, offset: u32, grant: &Grant) -> bool {
        self.addresses.get(&offset) == Some(&grant.since)
    }
}

/// A slot keeps its address between its tasks, so a restart needs no manager.
fn serves_slot(intent: &Intent, space: &AddressSpace<'_>, me: NodeId, offset: u32, grant: &Grant) -> bool {
    let rule = grant
        .owner
        .task()
        .and_then(|(service, slot)| SlotRule::on(intent, space, me, service, slot));
    rule.is_some_and(|rule| rule.allows(offset, &grant.owner))
}
