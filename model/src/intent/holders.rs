//! Which node may use an address.

use super::{BLOCK, Intent};
use crate::{NodeId, Vni, ledger::Grant};

impl Intent {
    pub fn grant(&self, vni: Vni, offset: u32) -> Option<&Grant> {
        self.fields.ledgers.get(&vni)?.grants.get(&offset)
    }

    /// The node that has an address, singly or in a block.
    pub fn address_holder(&self, vni: Vni, offset: u32) -> Option<NodeId> {
        match self.grant(vni, offset) {
            Some(grant) => grant.node,
            None => self.blocks.get(&vni)?.get(&(offset / BLOCK)).copied(),
        }
    }

    /// Whether each block and each single address is on the same node in both.
    pub fn has_same_address_holders(&self, other: &Intent) -> bool {
        let node = |grant: Option<&Grant>| grant.and_then(|grant| grant.node);
        let mut ledgers = self.fields.ledgers.diff(&other.fields.ledgers);
        self.blocks == other.blocks
            && ledgers.all(|(_, old, new)| {
                old.zip(new)
                    .is_some_and(|(old, new)| old.grants.diff(&new.grants).all(|(_, a, b)| node(a) == node(b)))
            })
    }
}
