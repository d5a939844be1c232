//! Joins [`crate::addresses`] to the state. A network has either pools, as in release 0.2, or a ledger.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Name, NodeId, ServiceSpec, Vni,
    intent::{BLOCK, Rollout, Service, Vip},
    ledger::{Grant, Ledger, Owner},
};

use super::{Applied, CommandRefusal, State};
use crate::{
    addresses::{AddressChange, AddressSpace, Allocator, Demand},
    ipam::BLOCK_REST_MS,
};

/// Addresses, and blocks, that a recovery quarantines because the lost log would have given them out next.
const SKIPPED: usize = 64;

/// The result of an [`Allocator`].
pub(super) struct Allocated {
    vni: Vni,
    ledger: Ledger,
    blocks: BTreeMap<u32, NodeId>,
}

impl From<Allocator<'_>> for Allocated {
    fn from(allocator: Allocator<'_>) -> Allocated {
        Allocated {
            vni: allocator.space.network.vni,
            ledger: allocator.ledger,
            blocks: allocator.blocks,
        }
    }
}

/// A service's addresses on its networks with a ledger, while its command may still be refused.
#[derive(Default)]
pub(super) struct ServiceAddresses {
    pub(super) vips: BTreeMap<Name, u32>,
    pub(super) allocated: Vec<Allocated>,
}

impl State {
    pub(super) fn has_ledger(&self, vni: Vni) -> bool {
        self.intent.fields.ledgers.contains_key(&vni)
    }

    /// For a network with pools, its ledger begins with their content.
    pub(super) fn allocator(&self, revision: u64, vni: Vni) -> Result<Allocator<'_>, ApiError> {
        let intent = &*self.intent;
        let absent = || {
            ApiError::new(
                Code::NotFound,
                format!("there is no network with VNI {vni}"),
                "netctl network ls",
            )
        };
        let mut allocator = Allocator {
            intent,
            space: AddressSpace::of(intent, vni).ok_or_else(absent)?,
            ledger: intent.fields.ledgers.get(&vni).cloned().unwrap_or_default(),
            blocks: intent.blocks.get(&vni).cloned().unwrap_or_default(),
            revision,
            now_ms: self.now_ms,
        };
        if let Some(pools) = self.nets.get(&vni) {
            for (offset, left_ms) in pools.vips.quarantined(self.now_ms) {
                allocator.quarantine(offset, left_ms);
            }
            for (block, _) in pools.blocks.quarantined(self.now_ms) {
                allocator.release_block(block);
            }
            for (name, service) in &intent.services {
                let vip = service.vips.get(allocator.space.name);
                if let Some(offset) = vip.and_then(|vip| allocator.space.network.offset(vip.v4)) {
                    allocator.grant(offset, Owner::Vip(name.clone()), None);
                }
            }
        }
        allocator.expire_quarantines();
        Ok(allocator)
    }

    pub(super) fn store_ledger(&mut self, index: u64, Allocated { vni, ledger, blocks }: Allocated) {
        self.nets.remove(&vni);
        if self.intent.fields.ledgers.get(&vni) != Some(&ledger) {
            self.change(index).fields.ledgers.insert(vni, ledger);
        }
        let blocks = Some(blocks).filter(|blocks| !blocks.is_empty());
        if self.intent.blocks.get(&vni) != blocks.as_ref() {
            match blocks {
                Some(blocks) => self.change(index).blocks.insert(vni, blocks),
                None => self.change(index).blocks.remove(&vni),
            };
        }
    }

    pub(super) fn try_edit_ledger<T>(
        &mut self,
        index: u64,
        vni: Vni,
        edit: impl FnOnce(&mut Allocator<'_>) -> Result<T, ApiError>,
    ) -> Result<T, CommandRefusal> {
        let mut allocator = self.allocator(index, vni)?;
        let result = edit(&mut allocator)?;
        let allocated = allocator.into();
        self.store_ledger(index, allocated);
        Ok(result)
    }

    /// Has no effect on a network with pools.
    pub(super) fn edit_ledger(&mut self, index: u64, vni: Vni, edit: impl FnOnce(&mut Allocator<'_>)) {
        let edited = self.has_ledger(vni).then(|| {
            let mut allocator = self.allocator(index, vni).ok()?;
            edit(&mut allocator);
            Some(Allocated::from(allocator))
        });
        if let Some(allocated) = edited.flatten() {
            self.store_ledger(index, allocated);
        }
    }

    pub(super) fn edit_ledgers(&mut self, index: u64, edit: impl Fn(&mut Allocator<'_>)) {
        for vni in self.intent.fields.ledgers.clone().keys() {
            self.edit_ledger(index, *vni, &edit);
        }
    }

    pub(super) fn change_addresses(
        &mut self,
        index: u64,
        vni: Vni,
        change: &AddressChange,
    ) -> Result<Applied, CommandRefusal> {
        self.try_edit_ledger(index, vni, |allocator| allocator.apply(change))?;
        if let AddressChange::MoveVip { to, .. } = change {
            let allocator = self.allocator(index, vni)?;
            if let Some(name) = allocator.automatic_vip_at(*to) {
                let (on, network) = (allocator.space.name.clone(), allocator.space.network);
                let vip = Vip {
                    v4: network.v4(*to),
                    v6: network.v6(*to),
                };
                if let Some(service) = self.change(index).services.get_mut(&name) {
                    service.vips.insert(on, vip);
                }
            }
        }
        Ok(Applied::Done)
    }

    pub(super) fn allocate_addresses(
        &self,
        index: u64,
        name: &Name,
        spec: &ServiceSpec,
        rollout: Option<&Rollout>,
        networks: &BTreeSet<Name>,
    ) -> Result<ServiceAddresses, CommandRefusal> {
        let mut addresses = ServiceAddresses::default();
        for on in networks {
            let Some(network) = self.intent.networks.get(on) else {
                continue;
            };
            let demand = Demand::of(&AddressSpace::new(&self.intent, on, network), spec, rollout);
            if self.has_ledger(network.vni) || demand.needs_ledger() {
                let mut allocator = self.allocator(index, network.vni)?;
                addresses
                    .vips
                    .extend(allocator.serve(name, &demand)?.map(|offset| (on.clone(), offset)));
                addresses.allocated.push(allocator.into());
            }
        }
        Ok(addresses)
    }

    /// Releases the addresses that a changed or removed service no longer needs.
    pub(super) fn release_addresses(&mut self, index: u64, name: &Name) {
        let is_own = |grant: &Grant| matches!(&grant.owner, Owner::Vip(of) | Owner::Fixed(of, _) if of == name);
        let ledgers = self.intent.fields.ledgers.clone();
        for (vni, _) in ledgers.iter().filter(|(_, ledger)| ledger.grants.values().any(is_own)) {
            self.edit_ledger(index, *vni, |allocator| {
                let of = |service: &Service| Demand::of(&allocator.space, &service.spec, service.rollout.as_ref());
                let demand = allocator.intent.services.get(name).map(of).unwrap_or_default();
                allocator.release_surplus(name, &demand);
            });
        }
    }

    /// See [`State::alone`].
    pub(super) fn skip_next_addresses(&mut self, index: u64) {
        self.edit_ledgers(index, |allocator| {
            // One quarantined address keeps a block from nodes.
            let blocks = allocator.free_blocks().take(SKIPPED).map(|block| block * BLOCK + 1);
            let next: Vec<u32> = allocator.free().take(SKIPPED).chain(blocks).collect();
            for offset in next {
                allocator.quarantine(offset, BLOCK_REST_MS);
            }
        });
    }
}
