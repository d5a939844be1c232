//! Tracks which row versions all live nodes have applied.
//!
//! Each node publishes its endpoints as versioned *rows* by gossip, and is their *owner*. Before it stops a draining
//! endpoint, the owner waits until every other node has applied the version that announced the drain
//! (docs/design/contracts.md, "Draining").

use std::collections::BTreeMap;

use model::ids::NodeId;

/// By owner, then by reporting node: the highest version of the owner's rows that the node has applied to its kernel.
#[derive(Debug, Default)]
pub(super) struct AckTracker(BTreeMap<NodeId, BTreeMap<NodeId, u64>>);

impl AckTracker {
    /// Records a node's report, and forgets owners that it no longer lists. Returns the owners whose version changed.
    pub(super) fn report(&mut self, node: NodeId, applied: &BTreeMap<NodeId, u64>) -> Vec<NodeId> {
        self.0.retain(|owner, versions| {
            if !applied.contains_key(owner) {
                versions.remove(&node);
            }
            !versions.is_empty()
        });

        let mut changed = Vec::new();
        for (owner, version) in applied {
            let old = self.0.entry(*owner).or_default().insert(node, *version);
            if old != Some(*version) {
                changed.push(*owner);
            }
        }
        changed
    }

    /// The highest version of an owner's rows that any node has reported, or 0.
    pub(super) fn newest(&self, owner: NodeId) -> u64 {
        let versions = self.0.get(&owner);
        versions
            .and_then(|versions| versions.values().max())
            .copied()
            .unwrap_or(0)
    }

    /// The version of an owner's rows that all of `living` hold. `None` if one has not reported it.
    pub(super) fn by_all(&self, owner: NodeId, mut living: impl Iterator<Item = NodeId>) -> Option<u64> {
        let versions = self.0.get(&owner)?;
        living.try_fold(u64::MAX, |least, node| Some(least.min(*versions.get(&node)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_living_node_counts() {
        let n = NodeId;
        let mut h = AckTracker::default();
        assert_eq!(h.by_all(n(1), [n(1)].into_iter()), None);
        assert_eq!(h.report(n(1), &BTreeMap::from([(n(1), 9)])), [n(1)]);
        assert_eq!(h.report(n(2), &BTreeMap::from([(n(1), 7), (n(3), 2)])), [n(1), n(3)]);
        assert_eq!((h.newest(n(1)), h.newest(n(3)), h.newest(n(7))), (9, 2, 0));
        assert_eq!(h.by_all(n(1), [n(1), n(2)].into_iter()), Some(7));
        // n3 is alive but has not reported yet.
        assert_eq!(h.by_all(n(1), [n(1), n(2), n(3)].into_iter()), None);
        assert_eq!(h.report(n(2), &BTreeMap::from([(n(1), 9)])), [n(1)]);
        assert_eq!(h.report(n(2), &BTreeMap::from([(n(1), 9)])), []);
        assert_eq!(h.by_all(n(1), [n(1), n(2)].into_iter()), Some(9));
        assert_eq!(h.by_all(n(3), [n(2)].into_iter()), None);
    }
}
