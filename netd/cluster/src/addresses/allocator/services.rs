//! Gives a service its VIP and its fixed addresses.

use model::{
    ApiError, Name,
    ledger::{Grant, Owner},
};

use super::Allocator;
use crate::{
    addresses::demand::{Demand, Need},
    ipam::{BLOCK_REST_MS, REST_MS},
};

impl Allocator<'_> {
    /// Makes a service's addresses match its demand. Returns the offset of its VIP.
    pub(crate) fn serve(&mut self, service: &Name, demand: &Demand) -> Result<Option<u32>, ApiError> {
        self.release_surplus(service, demand);
        for offset in &demand.listed {
            self.fix(service, *offset)?;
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

    /// The parts of a demand that the leader may have to make room for.
    pub(crate) fn unmet(&mut self, service: &Name, demand: &Demand) -> Vec<Need> {
        self.release_surplus(service, demand);
        let vip = demand.vip.filter(|_| self.vip(service).is_none());
        let taken = demand
            .listed
            .iter()
            .filter(|offset| self.fix(service, **offset).is_err());
        taken.copied().map(Need::At).chain(vip).collect()
    }

    pub(crate) fn release_surplus(&mut self, service: &Name, demand: &Demand) {
        let is_own = |grant: &Grant| matches!(&grant.owner, Owner::Vip(of) | Owner::Fixed(of, _) if of == service);
        for (offset, grant) in self.grants_where(is_own) {
            match grant.owner {
                Owner::Fixed(..) if demand.keep || demand.listed.contains(&offset) => {}
                // The task may still run. Its node returns the address afterwards. No slot has the number 0.
                Owner::Fixed(service, slot) if grant.node.is_some() => {
                    self.set_owner(offset, Owner::Task(service, slot.unwrap_or(0)))
                }
                Owner::Fixed(..) => self.quarantine(offset, BLOCK_REST_MS),
                _ if demand.vip == Some(Need::Any) || demand.vip == Some(Need::At(offset)) => {}
                _ => self.quarantine(offset, REST_MS),
            }
        }
    }

    /// The service that has this offset as its VIP without having asked for it.
    pub(crate) fn automatic_vip_at(&self, offset: u32) -> Option<Name> {
        let Owner::Vip(name) = &self.ledger.grants.get(&offset)?.owner else {
            return None;
        };
        let demand = Demand::of(&self.space, &self.intent.services.get(name)?.spec, None);
        (demand.vip == Some(Need::Any)).then(|| name.clone())
    }

    fn vip(&self, service: &Name) -> Option<u32> {
        let mut grants = self.ledger.grants.iter();
        let found = grants.find(|(_, grant)| matches!(&grant.owner, Owner::Vip(of) if of == service));
        found.map(|(offset, _)| *offset)
    }

    /// The service may take over an address of its own task, or of any task that is stopping.
    fn fix(&mut self, service: &Name, offset: u32) -> Result<(), ApiError> {
        let grant = self.ledger.grants.get(&offset).cloned();
        match grant.map(|grant| (grant.owner, grant.node)) {
            Some((Owner::Fixed(of, _), _)) if of == *service => {}
            Some((Owner::Task(of, slot), Some(node))) if !self.intent.holds(&of, node, slot) => {
                self.set_owner(offset, Owner::Fixed(service.clone(), None));
            }
            Some((Owner::Task(of, slot), _)) if of == *service => self.set_owner(offset, Owner::Fixed(of, Some(slot))),
            _ => {
                self.check_free(offset)?;
                self.grant(offset, Owner::Fixed(service.clone(), None), None);
            }
        }
        Ok(())
    }
}
