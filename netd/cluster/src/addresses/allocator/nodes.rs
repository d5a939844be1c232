//! Gives addresses to nodes, and takes them back.

use model::{ApiError, Code, EndpointId, Name, NodeId, ledger::Owner};

use super::Allocator;
use crate::{
    addresses::{
        change::{AddressRequest, InUse, Want},
        demand::SlotRule,
        refusals,
        space::offsets_of,
    },
    fault_injection::{self, Mutant},
    ipam::BLOCK_REST_MS,
    placement::slots,
};

impl Allocator<'_> {
    pub(super) fn request(&mut self, node: NodeId, request: &AddressRequest) -> Result<(), ApiError> {
        if !self.intent.nodes.contains_key(&node) {
            return Err(ApiError::new(
                Code::NotFound,
                format!("there is no node {node}"),
                "netctl node ls",
            ));
        }
        match request {
            AddressRequest::Take(Want::Any) => self.lend(node, Owner::Endpoint)?,
            AddressRequest::Take(Want::At(offset)) => self.claim(node, *offset)?,
            AddressRequest::Take(Want::Task(service, slot)) => self.take_for_slot(node, service, *slot)?,
            AddressRequest::Split {
                block,
                recalled,
                in_use,
            } => self.split(node, *block, *recalled, in_use),
            AddressRequest::Return(returned) => {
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

    pub(crate) fn remove_node(&mut self, node: NodeId) {
        for (offset, _) in self.grants_where(|grant| grant.node == Some(node)) {
            self.take_back(offset);
        }
        for (block, _) in self.blocks.clone().into_iter().filter(|(_, holder)| *holder == node) {
            self.release_block(block);
        }
    }

    fn take_back(&mut self, offset: u32) {
        match self.ledger.grants.get_mut(&offset) {
            Some(grant) if matches!(grant.owner, Owner::Fixed(..)) => grant.node = None,
            _ => self.quarantine(offset, BLOCK_REST_MS),
        }
    }

    fn split(&mut self, node: NodeId, block: u32, recalled: u64, in_use: &InUse) {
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
    fn lend(&mut self, node: NodeId, owner: Owner) -> Result<(), ApiError> {
        if self.assign_block(node).is_none() {
            self.grant(self.first_free()?, owner, Some(node));
        }
        Ok(())
    }

    fn claim(&mut self, node: NodeId, offset: u32) -> Result<(), ApiError> {
        let grant = self.ledger.grants.get(&offset);
        if !grant.is_some_and(|grant| grant.node == Some(node) && grant.owner == Owner::Endpoint) {
            self.check_free(offset)?;
        }
        self.grant(offset, Owner::Endpoint, Some(node));
        Ok(())
    }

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
                // The node has begun to return it. A newer grant overrides that.
                Some((offset, grant)) => self.grant(offset, grant.owner, Some(node)),
                None => self.lend(node, Owner::Task(service.clone(), slot))?,
            }
            return Ok(());
        }
        let offset = match owned.iter().find(|(offset, grant)| rule.allows(*offset, &grant.owner)) {
            Some((offset, _)) => *offset,
            None => self.unbound(service, slot, &rule)?,
        };
        if let Some(old) = self.ledger.grants.get(&offset).and_then(|grant| grant.node)
            && old != node
            && !self.is_down(old)
            && !fault_injection::on(Mutant::MoveFixedEarly)
        {
            let holder = format!(
                "a task on {} until that has stopped",
                refusals::hostname(self.intent, old)
            );
            return Err(refusals::held(&self.space, offset, &holder));
        }
        for (former, _) in owned
            .iter()
            .filter(|(_, grant)| matches!(grant.owner, Owner::Fixed(..)))
        {
            self.set_owner(*former, Owner::Fixed(service.clone(), None));
        }
        self.grant(offset, Owner::Fixed(service.clone(), Some(slot)), Some(node));
        Ok(())
    }

    /// A fixed address for a slot that has none. Slots are not always numbered from 1, since scaling down leaves gaps.
    fn unbound(&self, service: &Name, slot: u32, rule: &SlotRule) -> Result<u32, ApiError> {
        let maps = [&self.intent.placements, &self.intent.leaving];
        let existing = slots::all(
            maps.into_iter()
                .filter_map(|map| map.get(service))
                .flat_map(|placed| placed.values()),
        );
        // Whether the service has the address, and no slot up to `replicas` or in existence has it.
        let is_spare = |offset: &u32, replicas: u32| match self.ledger.grants.get(offset).map(|grant| &grant.owner) {
            Some(Owner::Fixed(of, bound)) if of == service => {
                bound.is_none_or(|bound| bound > replicas && !existing.contains(bound))
            }
            _ => false,
        };
        let SlotRule::Listed(listed) = rule else {
            let replicas = self.intent.services.get(service).map_or(0, |known| known.spec.replicas);
            let spare = self.ledger.grants.keys().find(|offset| is_spare(offset, replicas));
            return spare.map_or_else(|| self.first_free(), |offset| Ok(*offset));
        };
        let spare = (1..).zip(listed).filter(|(_, offset)| is_spare(offset, 0));
        let best = spare.min_by_key(|(position, _)| (*position != slot, existing.contains(*position)));
        best.map(|(_, offset)| *offset).ok_or_else(|| {
            let message = format!("other tasks of {service} have all of its fixed addresses");
            let error = ApiError::new(Code::Conflict, message, format!("netctl service ps {service}"));
            error.because("in_use").about("service", service)
        })
    }
}
