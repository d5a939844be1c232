//! The rows and health of all nodes, as known from gossip.
//!
//! [`Facts`] is the observed state of the cluster, and the counterpart of the *intent*, the desired state from the
//! Raft log. A *row* is one fact that a node has signed, such as an endpoint or its own addresses.

use std::collections::{BTreeMap, BTreeSet};

use model::{Map, NodeId, Row, RowKey, Shared, api::NodeHealth, verdict::Verdict};

/// The rows of one node. An unaltered row shares its memory with the table of gossip.
pub type Rows = Map<RowKey, Shared<Row>>;

/// A snapshot of what gossip knows.
///
/// Successive snapshots share their unchanged parts, so cloning and comparing them is cheap.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Facts {
    /// All rows that the intent grants, including this node's, without tombstones. Rows of dead nodes remain, so check
    /// `health`.
    pub rows: Map<NodeId, Rows>,
    /// Health of the nodes of the intent as seen from here.
    pub health: Shared<BTreeMap<NodeId, NodeHealth>>,
    /// The nodes that this one does not reach through the encrypted tunnel, dead or alive.
    pub unreached: BTreeSet<NodeId>,
    /// The faults that this node has found in its peers and in itself (see [`crate::verdict`]). Healthy nodes have
    /// no entry. `health` already reflects these faults.
    pub verdicts: BTreeMap<NodeId, Verdict>,
    /// Rises with each change.
    pub seq: u64,
}

impl Facts {
    /// Returns the highest version among an owner's rows, or 0 if it has none.
    pub fn newest(&self, owner: NodeId) -> u64 {
        let rows = self.rows.get(&owner).into_iter().flat_map(|rows| rows.values());
        rows.map(|row| row.version).max().unwrap_or(0)
    }
}
