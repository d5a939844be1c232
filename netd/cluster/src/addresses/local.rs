//! A node's side of the ledger: which single addresses it may use, and which it must give up.
//!
//! The *ledger* is the replicated record of a network's single addresses, which it names by offset. The node's agent
//! reads it from its copy of the intent (its *view*), which may lag behind the log. [`Returned`] keeps the node from
//! using an address that it has given up, but that its view still grants to it.

use std::collections::BTreeMap;

use model::{
    Intent, NodeId, Vni,
    ledger::{Grant, Ledger, Owner},
};
use serde::{Deserialize, Serialize};

use super::{
    change::{AddressRequest, InUse, Want},
    demand::SlotRule,
    space::{AddressSpace, offsets_of},
};
use crate::recovery::EPOCH;

/// Whether the log has taken an address from a node that chose it at the revision `chosen_at`.
pub fn is_lost(intent: &Intent, local_node: NodeId, vni: Vni, offset: u32, chosen_at: u64) -> bool {
    // Without a ledger, only a restore takes a block that is in use.
    let restored_since = intent.revision / EPOCH > chosen_at / EPOCH;
    let can_be_taken = intent.fields.ledgers.contains_key(&vni) || restored_since;
    can_be_taken && intent.revision >= chosen_at && intent.address_holder(vni, offset) != Some(local_node)
}

/// What a node has given up in one network. It must be on disk before a manager hears of it, because the node may
/// restart with an older view.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Returned {
    /// The revision of the view in which the node last gave something up. It takes no address from an older view.
    revision: u64,
    /// The returned offsets that this view still grants, each with the revision of its grant.
    addresses: BTreeMap<u32, u64>,
}

impl Returned {
    /// Whether new endpoints may get addresses from one of the node's blocks.
    pub fn may_use_block(&self, intent: &Intent, vni: Vni, block: u32) -> bool {
        let ledger = intent.fields.ledgers.get(&vni);
        intent.revision >= self.revision && ledger.is_none_or(|ledger| !ledger.recalled.contains_key(&block))
    }

    /// The node's single addresses that suit a new endpoint. Older endpoints may still use them.
    pub fn usable_addresses(
        &self,
        intent: &Intent,
        space: &AddressSpace<'_>,
        local_node: NodeId,
        want: &Want,
    ) -> Vec<u32> {
        let Some(ledger) = self.current_ledger(intent, space.network.vni) else {
            return Vec::new();
        };

        let suits = |offset: u32, grant: &Grant| match want {
            Want::Any => grant.owner == Owner::Endpoint && space.is_dynamic(offset),
            Want::At(wanted) => grant.owner == Owner::Endpoint && offset == *wanted,
            Want::Task(service, slot) => {
                grant.owner.task() == Some((service, *slot)) && serves_slot(intent, space, local_node, offset, grant)
            }
        };
        ledger
            .held_by(local_node)
            .filter(|(offset, grant)| !self.was_returned(*offset, grant) && suits(*offset, grant))
            .map(|(offset, _)| offset)
            .collect()
    }

    /// Gives up recalled blocks and unneeded addresses, and returns the requests that the log has not applied yet.
    ///
    /// The caller must store `self` before it sends them. `is_awaited` protects an address that was granted for an
    /// endpoint which does not exist yet.
    pub fn give_up(
        &mut self,
        intent: &Intent,
        space: &AddressSpace<'_>,
        local_node: NodeId,
        in_use: &InUse,
        is_awaited: impl Fn(u32) -> bool,
    ) -> Vec<AddressRequest> {
        let vni = space.network.vni;
        let Some(ledger) = self.current_ledger(intent, vni) else {
            return Vec::new();
        };

        let mut requests = Vec::new();
        for (&block, &recalled) in &ledger.recalled {
            if intent.address_holder(vni, offsets_of(block).start) == Some(local_node) {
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
                || serves_slot(intent, space, local_node, offset, grant)
                || (grant.owner == Owner::Endpoint && is_awaited(offset))
        };
        let mut due = BTreeMap::new();
        for (offset, grant) in ledger.held_by(local_node) {
            let keeps = !self.was_returned(offset, grant) && is_needed(offset, grant);
            if !keeps {
                due.insert(offset, grant.since);
            }
        }
        if !due.is_empty() {
            requests.push(AddressRequest::Return(due.clone()));
        }

        if !requests.is_empty() {
            self.revision = intent.revision;
            self.addresses = due;
        }
        requests
    }

    /// Whether this record stems from a newer view than `intent`. If so, a network that `intent` lacks may still exist.
    pub fn is_newer_than(&self, intent: &Intent) -> bool {
        self.revision > intent.revision
    }

    /// Returns the network's ledger, unless `intent` is too old to be relied on.
    fn current_ledger<'a>(&self, intent: &'a Intent, vni: Vni) -> Option<&'a Ledger> {
        if self.is_newer_than(intent) {
            return None;
        }
        intent.fields.ledgers.get(&vni)
    }

    fn was_returned(&self, offset: u32, grant: &Grant) -> bool {
        self.addresses.get(&offset) == Some(&grant.since)
    }
}

/// Whether the address belongs to a slot that is placed on this node and may use it. A slot keeps its address
/// between its tasks, so a restart needs no manager.
fn serves_slot(intent: &Intent, space: &AddressSpace<'_>, local_node: NodeId, offset: u32, grant: &Grant) -> bool {
    let rule = grant
        .owner
        .task()
        .and_then(|(service, slot)| SlotRule::on(intent, space, local_node, service, slot));
    rule.is_some_and(|rule| rule.allows(offset, &grant.owner))
}
