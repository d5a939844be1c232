//! Runs the allocator of [`crate::addresses`] on the state.
//!
//! A network allocates addresses in one of two ways. It has *pools* of VIPs and of nodes' blocks
//! until it needs single addresses. Then it changes to a *ledger* for good. A small network, or one with ranges or
//! reserved addresses, has a ledger from the start. An [`Allocator`] works on a copy of that ledger, which is stored
//! only if the command succeeds.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Name, NodeId, ServiceSpec, Vni,
    intent::{BLOCK, Rollout, Vip},
    ledger::{Grant, Ledger, Owner},
};

use super::{Applied, CommandRefusal, State};
use crate::{
    addresses::{AddressChange, AddressSpace, Allocator, Demand, pause},
    ipam::BLOCK_QUARANTINE_MS,
    outside_peers,
};

/// How many addresses, and blocks, a recovery quarantines because the lost log would have given them out next.
const SKIPPED_ON_RECOVERY: usize = 64;

/// The result of an [`Allocator`], without its borrow of the state.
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
    /// The offset of the service's VIP, by network.
    pub(super) vips: BTreeMap<Name, u32>,
    pub(super) allocated: Vec<Allocated>,
}

impl State {
    pub(super) fn has_ledger(&self, vni: Vni) -> bool {
        self.intent.fields.ledgers.contains_key(&vni)
    }

    /// The log time up to which the quarantines of a network's addresses have run. It stands still during a [`pause`].
    pub(super) fn quarantine_clock(&self, vni: Vni) -> u64 {
        pause::quarantine_clock(&self.intent, vni, self.now_ms)
    }

    /// The offsets of a network at which nodes talk to outside machines.
    pub(super) fn peer_offsets(&self, vni: Vni) -> BTreeSet<u32> {
        let network = self.intent.network_by_vni(vni);
        network.map_or_else(BTreeSet::new, |(_, network)| {
            outside_peers::recorded_offsets(&self.intent, network)
        })
    }

    /// Creates an allocator on a copy of a network's ledger. If the network still has pools, their VIPs and
    /// quarantines are converted into a new ledger.
    pub(super) fn allocator(&self, revision: u64, vni: Vni) -> Result<Allocator<'_>, ApiError> {
        let intent = &*self.intent;
        let space = AddressSpace::of(intent, vni).ok_or_else(|| {
            ApiError::new(
                Code::NotFound,
                format!("there is no network with VNI {vni}"),
                "netctl network ls",
            )
        })?;
        let mut allocator = Allocator {
            intent,
            peers: self.peer_offsets(vni),
            space,
            ledger: intent.fields.ledgers.get(&vni).cloned().unwrap_or_default(),
            blocks: intent.blocks.get(&vni).cloned().unwrap_or_default(),
            revision,
            now_ms: self.now_ms,
        };

        if let Some(pools) = self.nets.get(&vni) {
            for (offset, left_ms) in pools.vips.quarantined(self.quarantine_clock(vni)) {
                allocator.quarantine(offset, left_ms);
            }
            for (block, _) in pools.blocks.quarantined(self.quarantine_clock(vni)) {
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

    /// Adopts an allocator's result. This drops the network's pools, if it had any.
    pub(super) fn store_ledger(&mut self, index: u64, Allocated { vni, ledger, blocks }: Allocated) {
        self.nets.remove(&vni);
        if self.intent.fields.ledgers.get(&vni) != Some(&ledger) {
            self.intent_mut(index).fields.ledgers.insert(vni, ledger);
        }

        let blocks = Some(blocks).filter(|blocks| !blocks.is_empty());
        if self.intent.blocks.get(&vni) != blocks.as_ref() {
            match blocks {
                Some(blocks) => self.intent_mut(index).blocks.insert(vni, blocks),
                None => self.intent_mut(index).blocks.remove(&vni),
            };
        }
    }

    /// Edits a network's ledger, creating it if necessary. Changes nothing if `edit` fails.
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

    /// Edits a network's existing ledger. Has no effect on a network with pools.
    pub(super) fn edit_ledger(&mut self, index: u64, vni: Vni, edit: impl FnOnce(&mut Allocator<'_>)) {
        if !self.has_ledger(vni) {
            return;
        }
        let Ok(mut allocator) = self.allocator(index, vni) else {
            return;
        };

        edit(&mut allocator);
        let allocated = allocator.into();
        self.store_ledger(index, allocated);
    }

    pub(super) fn edit_ledgers(&mut self, index: u64, edit: impl Fn(&mut Allocator<'_>)) {
        for vni in self.intent.fields.ledgers.clone().keys() {
            self.edit_ledger(index, *vni, &edit);
        }
    }

    /// Applies [`super::Command::Addresses`].
    pub(super) fn change_addresses(
        &mut self,
        index: u64,
        vni: Vni,
        change: &AddressChange,
    ) -> Result<Applied, CommandRefusal> {
        self.try_edit_ledger(index, vni, |allocator| allocator.apply(change))?;

        // The service holds a copy of its VIP, which must follow the ledger.
        if let AddressChange::MoveVip { to, .. } = change {
            let allocator = self.allocator(index, vni)?;
            if let Some(name) = allocator.automatic_vip_at(*to) {
                let network_name = allocator.space.name.clone();
                let network = allocator.space.network;
                let vip = Vip {
                    v4: network.v4(*to),
                    v6: network.v6(*to),
                };
                if let Some(service) = self.intent_mut(index).services.get_mut(&name) {
                    service.vips.insert(network_name, vip);
                }
            }
        }
        Ok(Applied::Done)
    }

    /// Allocates a service's addresses on those `networks` that have or need a ledger. Stores nothing yet.
    pub(super) fn allocate_addresses(
        &self,
        index: u64,
        name: &Name,
        spec: &ServiceSpec,
        rollout: Option<&Rollout>,
        networks: &BTreeSet<Name>,
    ) -> Result<ServiceAddresses, CommandRefusal> {
        let mut addresses = ServiceAddresses::default();
        for network_name in networks {
            let Some(network) = self.intent.networks.get(network_name) else {
                continue;
            };
            let space = AddressSpace::new(&self.intent, network_name, network);
            let demand = Demand::of(&self.intent, &space, name, spec, rollout);
            if self.has_ledger(network.vni) || demand.needs_ledger() {
                let mut allocator = self.allocator(index, network.vni)?;
                if let Some(offset) = allocator.allocate_for_service(name, &demand)? {
                    addresses.vips.insert(network_name.clone(), offset);
                }
                addresses.allocated.push(allocator.into());
            }
        }
        Ok(addresses)
    }

    /// Releases the addresses that a changed or removed service no longer needs.
    pub(super) fn release_addresses(&mut self, index: u64, name: &Name) {
        let is_own =
            |grant: &Grant| matches!(&grant.owner, Owner::Vip(owner) | Owner::Fixed(owner, _) if owner == name);
        let ledgers = self.intent.fields.ledgers.clone();
        for (vni, _) in ledgers.iter().filter(|(_, ledger)| ledger.grants.values().any(is_own)) {
            self.edit_ledger(index, *vni, |allocator| {
                let demand = match allocator.intent.services.get(name) {
                    Some(service) => Demand::of(
                        allocator.intent,
                        &allocator.space,
                        name,
                        &service.spec,
                        service.rollout.as_ref(),
                    ),
                    None => Demand::default(),
                };
                allocator.release_surplus(name, &demand);
            });
        }
    }

    /// Quarantines the next free addresses and blocks after a recovery, since the lost log may have given them out.
    pub(super) fn skip_next_addresses(&mut self, index: u64) {
        self.edit_ledgers(index, |allocator| {
            // One quarantined address is enough to keep a whole block from being assigned.
            let blocks = allocator
                .free_blocks()
                .take(SKIPPED_ON_RECOVERY)
                .map(|block| block * BLOCK + 1);
            let next: Vec<u32> = allocator.free().take(SKIPPED_ON_RECOVERY).chain(blocks).collect();
            for offset in next {
                allocator.quarantine(offset, BLOCK_QUARANTINE_MS);
            }
        });
    }
}
