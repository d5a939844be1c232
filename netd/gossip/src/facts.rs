//! The rows and health of all nodes, as known from gossip, and the queries that need nothing else.
//!
//! [`Facts`] is the observed state of the cluster, and the counterpart of the *intent*, the desired state from the
//! Raft log. A *row* is one fact that a node has signed, such as an endpoint or its own addresses.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    EndpointId, EndpointRow, Map, NodeId, NodeRow, Row, RowBody, RowKey, Shared, api::NodeHealth, verdict::Verdict,
};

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
    /// The nodes whose netd has just stopped answering, until it answers again or `health` and `verdicts` tell what
    /// became of their tasks. A restart or a lost packet is enough for that, so only the choice of a backend for a new
    /// connection may follow it.
    pub suspected: BTreeSet<NodeId>,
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

/// An endpoint as known from gossip.
#[derive(Debug, Clone, Copy)]
pub struct EndpointFact<'a> {
    /// The node that owns the endpoint.
    pub node: NodeId,
    /// Unique on that node.
    pub id: &'a EndpointId,
    pub row: &'a EndpointRow,
}

/// The endpoints of one node.
pub fn endpoints_of(facts: &Facts, node: NodeId) -> impl Iterator<Item = EndpointFact<'_>> {
    let rows = facts.rows.get(&node).into_iter().flat_map(|rows| rows.iter());
    rows.filter_map(move |(key, row)| match (key, &row.body) {
        (RowKey::Endpoint(id), RowBody::Endpoint(row)) => Some(EndpointFact { node, id, row }),
        _ => None,
    })
}

/// A node's own row.
pub fn node_row(facts: &Facts, node: NodeId) -> Option<&NodeRow> {
    match &facts.rows.get(&node)?.get(&RowKey::Node)?.body {
        RowBody::Node(row) => Some(row),
        _ => None,
    }
}

/// Whether a node's endpoints may get new connections. A live host keeps forwarding while its daemon is down
/// (docs/design/contracts.md, "Death").
pub fn is_forwarding(facts: &Facts, node: NodeId) -> bool {
    !matches!(facts.health.get(&node), Some(NodeHealth::Down))
}

/// Whether a node is up, and this node has found no fault in it or in the tunnel to it.
pub fn is_reached(facts: &Facts, node: NodeId) -> bool {
    let has_fault = facts.verdicts.get(&node).is_some_and(|verdict| verdict.fault.is_some());
    is_forwarding(facts, node) && !facts.unreached.contains(&node) && !has_fault
}

/// Whether this node's balancing and names may lead to an endpoint, whatever its state.
pub fn is_usable(facts: &Facts, endpoint: EndpointFact<'_>) -> bool {
    match facts.verdicts.get(&endpoint.node) {
        Some(verdict) if verdict.ended.contains(endpoint.id) => false,
        Some(verdict) if is_spared(verdict, endpoint) => !facts.unreached.contains(&endpoint.node),
        _ => is_reached(facts, endpoint.node),
    }
}

/// Whether balancing should give an endpoint no new connections, since nothing would show its end.
pub fn is_unwatched(facts: &Facts, endpoint: EndpointFact<'_>) -> bool {
    let verdict = facts.verdicts.get(&endpoint.node);
    verdict.is_some_and(|verdict| verdict.unwatched.contains(endpoint.id))
}

/// Whether an endpoint stays in use although its node is suspected, because no other could replace it. That always
/// holds for an endpoint without a service.
fn is_spared(verdict: &Verdict, endpoint: EndpointFact<'_>) -> bool {
    verdict.fault.is_some_and(|fault| fault.is_inferred())
        && endpoint
            .row
            .service
            .as_ref()
            .is_none_or(|service| verdict.spared.contains(service))
}
