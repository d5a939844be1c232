//! Gives a service its VIP and its fixed addresses.
//!
//! This half of the [`Allocator`] makes a network's ledger of single addresses match a service's [`Demand`].
//! Addresses are given as offsets in their network.

use model::{
    ApiError, Name,
    ledger::{Grant, Owner},
};

use super::Allocator;
use crate::{
    addresses::demand::{Demand, Need},
    ipam::{BLOCK_QUARANTINE_MS, QUARANTINE_MS},
};

/// Stands for an unknown slot. Real slots are numbered from 1.
const NO_SLOT: u32 = 0;

impl Allocator<'_> {
    /// Makes a service's addresses match its demand. Returns the offset of its VIP.
    pub(crate) fn allocate_for_service(&mut self, service: &Name, demand: &Demand) -> Result<Option<u32>, ApiError> {
        self.release_surplus(service, demand);
        for offset in &demand.listed {
            self.reserve_fixed(service, *offset)?;
        }

        let offset = match (self.vip(service), demand.vip) {
            (Some(offset), _) => return Ok(Some(offset)),
            (None, None) => return Ok(None),
            (None, Some(Need::At(offset))) => self.check_free(offset).map(|()| offset)?,
            (None, Some(Need::Any)) => self.first_free()?,
        };
        self.grant(offset, Owner::Vip(service.clone()), None);
        Ok(Some(offset))
    }

    /// Lists the parts of a demand that the leader may have to make room for. This is a trial run that changes the
    /// allocator, so the caller must discard it.
    pub(crate) fn unmet_needs(&mut self, service: &Name, demand: &Demand) -> Vec<Need> {
        self.release_surplus(service, demand);
        let lacks_vip = self.vip(service).is_none();

        let mut needs = Vec::new();
        for &offset in &demand.listed {
            if self.reserve_fixed(service, offset).is_err() {
                needs.push(Need::At(offset));
            }
        }
        if lacks_vip {
            needs.extend(demand.vip);
        }
        needs
    }

    /// Releases the VIP and the fixed addresses that a service has, but that `demand` does not ask for.
    pub(crate) fn release_surplus(&mut self, service: &Name, demand: &Demand) {
        let is_own =
            |grant: &Grant| matches!(&grant.owner, Owner::Vip(owner) | Owner::Fixed(owner, _) if owner == service);
        for (offset, grant) in self.grants_where(is_own) {
            match grant.owner {
                Owner::Fixed(..) if demand.keep || demand.listed.contains(&offset) => {}
                // The task may still run. Its node returns the address afterwards.
                Owner::Fixed(service, slot) if grant.node.is_some() => {
                    self.set_owner(offset, Owner::Task(service, slot.unwrap_or(NO_SLOT)))
                }
                Owner::Fixed(..) => self.quarantine(offset, BLOCK_QUARANTINE_MS),
                // Any other grant of the service is its VIP.
                _ if demand.vip == Some(Need::Any) || demand.vip == Some(Need::At(offset)) => {}
                _ => self.quarantine(offset, QUARANTINE_MS),
            }
        }
    }

    /// The service that has this offset as its VIP without having asked for it.
    pub(crate) fn automatic_vip_at(&self, offset: u32) -> Option<Name> {
        let Owner::Vip(name) = &self.ledger.grants.get(&offset)?.owner else {
            return None;
        };
        let demand = Demand::of(
            self.intent,
            &self.space,
            name,
            &self.intent.services.get(name)?.spec,
            None,
        );
        (demand.vip == Some(Need::Any)).then(|| name.clone())
    }

    fn vip(&self, service: &Name) -> Option<u32> {
        let mut grants = self.ledger.grants.iter();
        let found = grants.find(|(_, grant)| matches!(&grant.owner, Owner::Vip(owner) if owner == service));
        found.map(|(offset, _)| *offset)
    }

    /// Makes `offset` a fixed address of the service. Besides a free address, the service may take over one of its
    /// own task, or of any task that is stopping.
    fn reserve_fixed(&mut self, service: &Name, offset: u32) -> Result<(), ApiError> {
        let grant = self.ledger.grants.get(&offset).cloned();
        match grant.map(|grant| (grant.owner, grant.node)) {
            Some((Owner::Fixed(owner, _), _)) if owner == *service => {}
            Some((Owner::Task(owner, slot), Some(node))) if !self.intent.holds(&owner, node, slot) => {
                if owner != *service {
                    self.check_not_paused(offset)?;
                }
                self.set_owner(offset, Owner::Fixed(service.clone(), None));
            }
            Some((Owner::Task(owner, slot), _)) if owner == *service => {
                self.set_owner(offset, Owner::Fixed(owner, Some(slot)))
            }
            _ => {
                self.check_free(offset)?;
                self.grant(offset, Owner::Fixed(service.clone(), None), None);
            }
        }
        Ok(())
    }
}
