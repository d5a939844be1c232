//! The nearest backends of a service (`--prefer`).
//!
//! The lowerings choose them for each network, address family and port, since a near backend may serve only some of
//! these. The others stay in the kernel for their established connections. UDP flows return to the nearest.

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
    pub(crate) fn matter(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn to(&self, node: NodeId) -> usize {
        let known = self.0.as_ref().and_then(|nodes| nodes.get(&node));
        known.copied().unwrap_or(usize::MAX)
    }

    /// The distance of the nearest of these nodes.
    pub(crate) fn least(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        if !self.matter() {
            return usize::MAX;
        }
        nodes.map(|node| self.to(node)).min().unwrap_or(usize::MAX)
    }
}
