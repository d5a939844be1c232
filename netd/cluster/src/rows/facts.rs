//! The rows and health of all nodes, as known from gossip.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use model::{Map, NodeId, Row, RowKey, Shared, api::NodeHealth, verdict::Verdict};

/// Versions share their equal parts, so a clone and a comparison cost what has changed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Facts {
    /// All rows that the intent grants, including this node's, without tombstones. Rows of dead nodes remain, so check
    /// `health`.
    pub rows: Map<NodeId, Arc<BTreeMap<RowKey, Shared<Row>>>>,
    /// Health of the nodes of the intent as seen from here.
    pub health: Shared<BTreeMap<NodeId, NodeHealth>>,
    /// The nodes that this one does not reach through the encrypted tunnel, dead or alive.
    pub unreached: BTreeSet<NodeId>,
    /// This node's verdicts that find something, also against itself. `health` already reflects them.
    pub verdicts: BTreeMap<NodeId, Verdict>,
    /// Rises with each change.
    pub seq: u64,
}

impl Facts {
    /// The highest version among an owner's rows.
    pub fn newest(&self, owner: NodeId) -> u64 {
        let rows = self.rows.get(&owner).into_iter().flat_map(|r| r.values());
        rows.map(|r| r.version).max().unwrap_or(0)
    }
}
