//! Allocates the addresses of one network for the state machine.
//!
//! An address is named by its *offset* in the network. It lies in a *block* that one node manages by itself, or it
//! has a *grant* in the network's *ledger*, or it is free. A released address stays in *quarantine* for a while,
//! because lagging nodes may still send its traffic to the former holder.
//!
//! `nodes` handles the requests of nodes, and `services` the VIPs and fixed addresses of services.

mod nodes;
mod services;

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Intent, NodeId,
    intent::BLOCK,
    ledger::{Grant, Ledger, Owner},
};

use super::{
    change::AddressChange,
    pause, refusals,
    space::{AddressSpace, offsets_of},
};
use crate::ipam::{BLOCK_QUARANTINE_MS, QUARANTINE_MS};

/// Nodes get no whole block unless more than this many are free. It would soon be recalled.
const SPARE_BLOCKS: usize = 3;

/// A working copy of one network's ledger and blocks. The state adopts it unless the command is refused, so a
/// method may fail halfway.
pub(crate) struct Allocator<'a> {
    pub intent: &'a Intent,
    pub space: AddressSpace<'a>,
    pub ledger: Ledger,
    /// The node that holds each assigned block.
    pub blocks: BTreeMap<u32, NodeId>,
    /// The offsets at which nodes talk to outside machines.
    pub peers: BTreeSet<u32>,
    /// The log index of the command that is being applied.
    pub revision: u64,
    pub now_ms: u64,
}

impl Allocator<'_> {
    /// Applies a change from the log. Only a request by or for a node can be refused.
    ///
    /// The leader plans its own changes ahead of the log, so another command may overtake one. A change that no
    /// longer fits the state succeeds without effect, and the leader plans its next step from the new state.
    pub(crate) fn apply(&mut self, change: &AddressChange) -> Result<(), ApiError> {
        match change {
            // The ledger comes into being when the state adopts this working copy.
            AddressChange::Open => {}
            AddressChange::MoveVip { from, to } => self.move_vip_if_possible(*from, *to),
            AddressChange::Recall(blocks) => self.recall_blocks(blocks),
            AddressChange::EndQuarantine(_) if self.paused_for().is_some() => {}
            AddressChange::EndQuarantine(applied) => {
                self.remove_grants(|grant| grant.is_quarantined() && grant.since <= *applied)
            }
            AddressChange::Request(node, request) => self.apply_request(*node, request)?,
            AddressChange::Reclaim(node, request) => {
                // The leader speaks only for a dead node. One that has returned may be using the addresses.
                if self.is_down(*node) {
                    self.apply_request(*node, request)?;
                }
            }
        }
        Ok(())
    }

    /// Moves a VIP, provided that `from` is still one that netd has chosen, and `to` is still free.
    fn move_vip_if_possible(&mut self, from: u32, to: u32) {
        if let Some(service) = self.automatic_vip_at(from)
            && self.check_free(to).is_ok()
        {
            self.quarantine(from, QUARANTINE_MS);
            self.grant(to, Owner::Vip(service), None);
        }
    }

    /// Asks the nodes to give up those of `blocks` that they still hold.
    fn recall_blocks(&mut self, blocks: &BTreeSet<u32>) {
        for block in blocks.iter().filter(|block| self.blocks.contains_key(block)) {
            // A node's answer must name the recall's revision, so a repeated recall keeps the first.
            self.ledger.recalled.entry(*block).or_insert(self.revision);
        }
    }

    /// The node for which the network's quarantines are [paused](pause).
    pub(super) fn paused_for(&self) -> Option<NodeId> {
        pause::find_pause(self.intent, self.space.name).map(|(node, _)| node)
    }

    /// Refuses to give a released address to another holder during a pause.
    fn check_not_paused(&self, offset: u32) -> Result<(), ApiError> {
        match self.paused_for() {
            Some(node) => Err(refusals::address_still_trusted(self.intent, &self.space, offset, node)),
            None => Ok(()),
        }
    }

    /// Frees the addresses whose time in quarantine is over.
    pub(crate) fn expire_quarantines(&mut self) {
        let now = pause::quarantine_clock(self.intent, self.space.network.vni, self.now_ms);
        self.remove_grants(|grant| matches!(grant.owner, Owner::Quarantine(until) if until <= now));
    }

    /// The offsets that netd may choose now, lowest first. They include those of `peers`.
    pub(crate) fn free(&self) -> impl Iterator<Item = u32> {
        let offsets = self
            .unassigned_blocks_from(0)
            .flat_map(|block| self.space.dynamic_in(block));
        offsets.filter(|offset| !self.ledger.grants.contains_key(offset))
    }

    /// Records an address's owner, replacing any earlier grant. `node` is where the address is in use.
    pub(crate) fn grant(&mut self, offset: u32, owner: Owner, node: Option<NodeId>) {
        let since = self.revision;
        self.ledger.grants.insert(offset, Grant { owner, node, since });
    }

    /// Releases an address. Only one that netd may choose by itself needs a quarantine; any other is free at once,
    /// except during a pause.
    pub(crate) fn quarantine(&mut self, offset: u32, duration_ms: u64) {
        let may_be_trusted = self.paused_for().is_some() && self.ledger.grants.contains_key(&offset);
        if self.space.is_dynamic(offset) || may_be_trusted {
            self.grant(offset, Owner::Quarantine(self.now_ms.saturating_add(duration_ms)), None);
        } else {
            self.ledger.grants.remove(&offset);
        }
    }

    /// Takes a block from its node, and quarantines its addresses.
    pub(crate) fn release_block(&mut self, block: u32) {
        self.blocks.remove(&block);
        self.ledger.recalled.remove(&block);
        for offset in offsets_of(block) {
            self.quarantine(offset, BLOCK_QUARANTINE_MS);
        }
    }

    /// The blocks that a node may get, lowest first.
    pub(crate) fn free_blocks(&self) -> impl Iterator<Item = u32> {
        let first_after_vips = self.space.network.block_numbers().start;
        self.unassigned_blocks_from(first_after_vips).filter(|block| {
            // A block may lack one address, such as the subnet's last or a gateway. This still rules out subnets that
            // are smaller than a block.
            offsets_of(*block).all(|offset| !self.ledger.grants.contains_key(&offset))
                && self.peers.range(offsets_of(*block)).next().is_none()
                && self.space.dynamic_in(*block).count() + 1 >= BLOCK as usize
        })
    }

    /// Gives the lowest free block to a node. Returns `None` unless more than [`SPARE_BLOCKS`] are free.
    pub(crate) fn assign_block(&mut self, node: NodeId) -> Option<u32> {
        self.free_blocks().nth(SPARE_BLOCKS)?;
        let block = self.free_blocks().next()?;
        self.blocks.insert(block, node);
        Some(block)
    }

    /// The error for a network without a free address.
    pub(crate) fn exhausted_error(&self) -> ApiError {
        let quarantined = self.ledger.grants.values().filter(|grant| grant.is_quarantined());
        let mut error = refusals::network_full(&self.space, quarantined.count(), self.blocks.len());
        if let Some(node) = self.paused_for() {
            let host = refusals::hostname(self.intent, node);
            error.message += &format!("; none is reused until netd runs on {host}, whose policy still trusts them");
        }
        error
    }

    /// Whether a node is marked as down, or has left the cluster.
    pub(super) fn is_down(&self, node: NodeId) -> bool {
        self.intent.nodes.get(&node).is_none_or(|node| node.down)
    }

    fn unassigned_blocks_from(&self, lowest: u32) -> impl Iterator<Item = u32> {
        self.space
            .blocks_from(lowest)
            .filter(|block| !self.blocks.contains_key(block))
    }

    /// The lowest free offset. That of an outside machine is the last resort.
    fn first_free(&self) -> Result<u32, ApiError> {
        let harmless = self.free().find(|offset| !self.peers.contains(offset));
        harmless
            .or_else(|| self.free().next())
            .ok_or_else(|| self.exhausted_error())
    }

    /// Checks that an offset which a user asks for is valid and has no holder. A quarantine is no obstacle,
    /// unless it is paused.
    fn check_free(&self, offset: u32) -> Result<(), ApiError> {
        self.space.check_fixed(offset)?;
        if let Some(node) = self.blocks.get(&(offset / BLOCK)) {
            return Err(refusals::address_in_block(self.intent, &self.space, offset, *node));
        }

        match self.ledger.grants.get(&offset) {
            Some(grant) if !grant.is_quarantined() => Err(self.in_use_error(offset, &grant.owner)),
            Some(_) => self.check_not_paused(offset),
            None => Ok(()),
        }
    }

    /// The error for an address that this working copy has granted to `owner`.
    fn in_use_error(&self, offset: u32, owner: &Owner) -> ApiError {
        // The stored ledger does not know a grant that so far exists only in this copy.
        let holder = refusals::describe_holder(self.intent, self.space.network.vni, offset)
            .unwrap_or_else(|| refusals::describe_owner(owner));
        refusals::address_in_use(&self.space, offset, &holder)
    }

    /// Returns copies of the matching grants, so that the caller can change the ledger while it iterates.
    fn grants_where(&self, predicate: impl Fn(&Grant) -> bool) -> Vec<(u32, Grant)> {
        let found = self.ledger.grants.iter().filter(|(_, grant)| predicate(grant));
        found.map(|(offset, grant)| (*offset, grant.clone())).collect()
    }

    /// Changes the owner of a grant, but neither its node nor its revision.
    fn set_owner(&mut self, offset: u32, owner: Owner) {
        if let Some(grant) = self.ledger.grants.get_mut(&offset) {
            grant.owner = owner;
        }
    }

    fn remove_grants(&mut self, predicate: impl Fn(&Grant) -> bool) {
        for (offset, _) in self.grants_where(predicate) {
            self.ledger.grants.remove(&offset);
        }
    }
}
