//! Gives addresses to nodes, and takes them back.
//!
//! This half of the [`Allocator`] serves [`AddressRequest`]s. A node gets a whole block, or borrows a single address,
//! which the ledger then records as a grant. Addresses are given as offsets in their network.

use model::{
    ApiError, Code, EndpointId, Name, NodeId,
    intent::{SlotSet, slots},
    ledger::Owner,
};
use netd_util::fault_injection::{self, Mutant};

use super::Allocator;
use crate::{
    addresses::{
        change::{AddressRequest, InUse, Want},
        demand::SlotRule,
        refusals,
        space::offsets_of,
    },
    ipam::BLOCK_QUARANTINE_MS,
};

impl Allocator<'_> {
    pub(super) fn apply_request(&mut self, node: NodeId, request: &AddressRequest) -> Result<(), ApiError> {
        if !self.intent.nodes.contains_key(&node) {
            return Err(ApiError::new(
                Code::NotFound,
                format!("there is no node {node}"),
                "netctl node ls",
            ));
        }

        match request {
            AddressRequest::Take(Want::Any) => self.lend_addresses(node, Owner::Endpoint)?,
            AddressRequest::Take(Want::At(offset)) => self.claim_address(node, *offset)?,
            AddressRequest::Take(Want::Task(service, slot)) => self.take_for_slot(node, service, *slot)?,
            AddressRequest::Split {
                block,
                recalled,
                in_use,
            } => self.split_block(node, *block, *recalled, in_use),
            AddressRequest::Return(returned) => {
                // A return names the revision of its grant, so a late one cannot undo a newer grant.
                for (offset, since) in returned {
                    let grant = self.ledger.grants.get(offset);
                    if grant.is_some_and(|grant| grant.node == Some(node) && grant.since == *since) {
                        self.take_back(*offset);
                    }
                }
            }
        }
        Ok(())
    }

    /// Takes back all addresses and blocks of a node that leaves the cluster.
    pub(crate) fn remove_node(&mut self, node: NodeId) {
        for (offset, _) in self.grants_where(|grant| grant.node == Some(node)) {
            self.take_back(offset);
        }
        for (block, _) in self.blocks.clone().into_iter().filter(|(_, holder)| *holder == node) {
            self.release_block(block);
        }
    }

    /// Takes an address from its node. A fixed address stays with its service; any other goes into quarantine.
    fn take_back(&mut self, offset: u32) {
        match self.ledger.grants.get_mut(&offset) {
            Some(grant) if matches!(grant.owner, Owner::Fixed(..)) => grant.node = None,
            _ => self.quarantine(offset, BLOCK_QUARANTINE_MS),
        }
    }

    /// Replaces a recalled block by single grants for the addresses `in_use`. Ignores a stale request, which answers
    /// another recall than the current one.
    fn split_block(&mut self, node: NodeId, block: u32, recalled: u64, in_use: &InUse) {
        if self.blocks.get(&block) != Some(&node) || self.ledger.recalled.get(&block) != Some(&recalled) {
            return;
        }

        self.release_block(block);
        if fault_injection::on(Mutant::LendUsedAddress) {
            return;
        }
        for (offset, task) in in_use.range(offsets_of(block)) {
            if self.space.check_fixed(*offset).is_ok() {
                self.grant(*offset, Owner::borrower(task.clone()), Some(node));
            }
        }
    }

    /// Gives a whole block while there is room, else one address.
    fn lend_addresses(&mut self, node: NodeId, owner: Owner) -> Result<(), ApiError> {
        if self.assign_block(node).is_none() {
            self.grant(self.first_free()?, owner, Some(node));
        }
        Ok(())
    }

    /// Grants a specific address for an endpoint on `node`. A repeated claim renews the grant.
    fn claim_address(&mut self, node: NodeId, offset: u32) -> Result<(), ApiError> {
        let grant = self.ledger.grants.get(&offset);
        let is_renewal = grant.is_some_and(|grant| grant.node == Some(node) && grant.owner == Owner::Endpoint);
        if !is_renewal {
            self.check_free(offset)?;
        }
        self.grant(offset, Owner::Endpoint, Some(node));
        Ok(())
    }

    /// Grants the address for a task of a slot that is placed on `node`, according to the slot's [`SlotRule`].
    fn take_for_slot(&mut self, node: NodeId, service: &Name, slot: u32) -> Result<(), ApiError> {
        let Some(rule) = SlotRule::on(self.intent, &self.space, node, service, slot) else {
            let message = format!("slot {slot} of service {service} is not placed on this node");
            let error = ApiError::new(Code::Conflict, message, format!("netctl service ps {service}"));
            return Err(error
                .because("not_placed_here")
                .about("task", EndpointId::task(service, slot)));
        };

        let owned = self.grants_where(|grant| grant.owner.task() == Some((service, slot)));
        if rule == SlotRule::Dynamic {
            match owned.into_iter().find(|(_, grant)| grant.node == Some(node)) {
                // A node asks for an address that it has only if it has begun to return it. Renewing the grant makes
                // that return stale.
                Some((offset, grant)) => self.grant(offset, grant.owner, Some(node)),
                None => self.lend_addresses(node, Owner::Task(service.clone(), slot))?,
            }
            return Ok(());
        }

        let offset = match owned.iter().find(|(offset, grant)| rule.allows(*offset, &grant.owner)) {
            Some((offset, _)) => *offset,
            None => self.pick_fixed_address(service, slot, &rule)?,
        };

        // An address must never be in use on two nodes, so the slot's previous node has to return it first.
        if let Some(old_node) = self.ledger.grants.get(&offset).and_then(|grant| grant.node)
            && old_node != node
            && !self.is_down(old_node)
            && !fault_injection::on(Mutant::MoveFixedEarly)
        {
            let holder = format!(
                "a task on {} until that has stopped",
                refusals::hostname(self.intent, old_node)
            );
            return Err(refusals::address_in_use(&self.space, offset, &holder));
        }

        // A slot is bound to one fixed address at a time.
        for (former, _) in owned
            .iter()
            .filter(|(_, grant)| matches!(grant.owner, Owner::Fixed(..)))
        {
            self.set_owner(*former, Owner::Fixed(service.clone(), None));
        }
        self.grant(offset, Owner::Fixed(service.clone(), Some(slot)), Some(node));
        Ok(())
    }

    /// Picks a fixed address for a slot that has none.
    ///
    /// The n-th listed address cannot simply go to slot n, because scaling down leaves gaps in the slot numbers.
    fn pick_fixed_address(&self, service: &Name, slot: u32, rule: &SlotRule) -> Result<u32, ApiError> {
        let maps = [&self.intent.placements, &self.intent.leaving];
        let existing = slots::union_all(
            maps.into_iter()
                .filter_map(|map| map.get(service))
                .flat_map(|placed| placed.values()),
        );

        let SlotRule::Listed(listed) = rule else {
            // With `--ip keep`, the slots up to `replicas` keep their addresses even while they have no node.
            let replicas = self.intent.services.get(service).map_or(0, |known| known.spec.replicas);
            let spare = self
                .ledger
                .grants
                .keys()
                .find(|offset| self.is_spare(**offset, service, &existing, replicas));
            return spare.map_or_else(|| self.first_free(), |offset| Ok(*offset));
        };

        // Prefer the address at the slot's own position in the list, then one whose position no existing slot has.
        let reserved_slots = 0;
        let spare = (1..)
            .zip(listed)
            .filter(|(_, offset)| self.is_spare(**offset, service, &existing, reserved_slots));
        let best = spare.min_by_key(|(position, _)| (*position != slot, existing.contains(*position)));
        best.map(|(_, offset)| *offset).ok_or_else(|| {
            let message = format!("other tasks of {service} have all of its fixed addresses");
            let error = ApiError::new(Code::Conflict, message, format!("netctl service ps {service}"));
            error.because(refusals::REASON_IN_USE).about("service", service)
        })
    }

    /// Whether `offset` is a fixed address of `service` that is bound to no `existing` slot, and to none of the
    /// slots `1..=reserved_slots`.
    fn is_spare(&self, offset: u32, service: &Name, existing: &SlotSet, reserved_slots: u32) -> bool {
        match self.ledger.grants.get(&offset).map(|grant| &grant.owner) {
            Some(Owner::Fixed(owner, slot)) if owner == service => {
                slot.is_none_or(|slot| slot > reserved_slots && !existing.contains(slot))
            }
            _ => false,
        }
    }
}
