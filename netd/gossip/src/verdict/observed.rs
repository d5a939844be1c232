//! The inputs of the judge, and what they say about a node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{Intent, NodeId, encryption::EncryptionPhase, intent::Role, verdict::Condition};

use crate::{
    facts::{Facts, node_row},
    membership::Silence,
};

/// What this node has observed on its own host.
#[derive(Debug, Clone, Default)]
pub struct OwnState {
    /// netd-run will answer for this node if netd falls silent.
    pub has_witness: bool,
    pub has_manager: bool,
    pub conditions: BTreeSet<Condition>,
    /// On the leader: the nodes without a stream to it.
    pub streamless: BTreeSet<NodeId>,
}

/// The inputs of one [`Judge::tick`](super::Judge::tick).
#[derive(Debug, Clone, Copy)]
pub struct Observed<'a> {
    pub intent: &'a Intent,
    pub facts: &'a Facts,
    /// The nodes whose netd does not answer gossip.
    pub silent: &'a BTreeMap<NodeId, Silence>,
    /// Added to every time limit, for the distance of peers and for this node's own lateness.
    pub patience: Duration,
    pub own: &'a OwnState,
}

impl Observed<'_> {
    /// Whether the row of `node` has arrived, which has the addresses that a probe needs.
    pub(super) fn has_row(&self, node: NodeId) -> bool {
        node_row(self.facts, node).is_some()
    }

    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        self.silent.contains_key(&node)
    }

    /// Whether `me` can expect `peer` to answer a probe.
    pub(super) fn can_probe(&self, me: NodeId, peer: NodeId) -> bool {
        peer != me && self.has_row(peer) && !self.is_silent(peer)
    }

    pub(super) fn managers(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.intent.nodes.iter();
        nodes.filter(|(_, node)| node.role == Role::Manager).map(|(id, _)| *id)
    }
}

/// Whether probes test the plain tunnel. An encrypted one is judged by the probes through WireGuard instead.
pub(super) fn is_unencrypted(intent: &Intent) -> bool {
    intent.fields.cluster.encryption_phase == EncryptionPhase::Off
}
