//! Ranks a service's backends by their distance from this node, for the option `--prefer`.
//!
//! Only the nearest backends get new flows. The data paths choose them separately for each network, address family
//! and port, since a near backend may serve only some of these. Farther backends stay in the kernel for their
//! established connections, but UDP flows move to the nearest.

use std::collections::BTreeMap;

use model::NodeId;

/// How far the nodes of a service's backends are from this one; 0 is nearest. By default all are equally near.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Distances(Option<BTreeMap<NodeId, usize>>);

impl FromIterator<(NodeId, usize)> for Distances {
    fn from_iter<I: IntoIterator<Item = (NodeId, usize)>>(nodes: I) -> Distances {
        Distances(Some(nodes.into_iter().collect()))
    }
}

impl Distances {
    /// Whether the service has a preference, even while it has no backend.
    pub(crate) fn has_preference(&self) -> bool {
        self.0.is_some()
    }

    /// The distance to `node`. It is `usize::MAX` for an unknown node, and for all nodes without a preference.
    pub(crate) fn to(&self, node: NodeId) -> usize {
        let known = self.0.as_ref().and_then(|nodes| nodes.get(&node));
        known.copied().unwrap_or(usize::MAX)
    }

    /// The distance to the nearest of `nodes`, or `usize::MAX` if there is none.
    pub(crate) fn to_nearest(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        if !self.has_preference() {
            return usize::MAX;
        }
        nodes.map(|node| self.to(node)).min().unwrap_or(usize::MAX)
    }
}
