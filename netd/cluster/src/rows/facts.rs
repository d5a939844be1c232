//! The rows and health of all nodes, as known from gossip.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use model::{NodeId, Row, RowKey, api::NodeHealth};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Facts {
    /// All rows that the intent grants, including this node's, without tombstones. Rows of dead nodes remain, so check
    /// `health`.
    pub rows: BTreeMap<NodeId, Arc<BTreeMap<RowKey, Row>>>,
    /// Health of the nodes of the intent as seen from here.
    pub health: BTreeMap<NodeId, NodeHealth>,
    /// The nodes that this one does not reach through the encrypted tunnel, dead or alive.
    pub unreached: BTreeSet<NodeId>,
    /// Rises with each change.
    pub seq: u64,
}

impl Facts {
    /// Whether the same nodes live and are within reach.
    pub fn has_same_peers(&self, other: &Facts) -> bool {
        self.health == other.health && self.unreached == other.unreached
    }

    /// The highest version among an owner's rows, which this node reports as held.
    pub fn newest(&self, owner: NodeId) -> u64 {
        let rows = self.rows.get(&owner).into_iter().flat_map(|r| r.values());
        rows.map(|r| r.version).max().unwrap_or(0)
    }
}
