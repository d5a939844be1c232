//! Finds the entries of one node, so that its findings cost no visit of the whole record.

use std::collections::BTreeSet;

use model::{Intent, Map, NodeId, replica_files::ReplicaFiles};

use crate::volumes::replica_files::{Entry, entries_of};

/// A cache of the record's keys by node. It catches up whenever it is read, so no writer has to maintain it.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct NodeIndex {
    /// The version of the record that `keys` describes.
    indexed: Map<String, ReplicaFiles>,
    keys: Map<NodeId, BTreeSet<String>>,
}

impl NodeIndex {
    /// Returns the entries on `node`, in the order of the record.
    pub(super) fn entries_on<'a>(&mut self, intent: &'a Intent, node: NodeId) -> Vec<Entry<'a>> {
        let record = &intent.fields.cluster.replica_files;
        self.catch_up(record);

        let keys = self.keys.get(&node).into_iter().flatten();
        keys.filter_map(|key| record.get(key))
            .flat_map(entries_of)
            .filter(|entry| entry.files.node == node)
            .collect()
    }

    fn catch_up(&mut self, record: &Map<String, ReplicaFiles>) {
        for (key, old, new) in self.indexed.diff(record) {
            for files in old.into_iter().flat_map(|replica| &replica.files) {
                let keys = self.keys.or_default(files.node);
                keys.remove(key);
                if keys.is_empty() {
                    self.keys.remove(&files.node);
                }
            }
            for files in new.into_iter().flat_map(|replica| &replica.files) {
                self.keys.or_default(files.node).insert(key.clone());
            }
        }
        self.indexed = record.clone();
    }
}

/// Two states are equal however far their caches have caught up.
impl PartialEq for NodeIndex {
    fn eq(&self, _other: &NodeIndex) -> bool {
        true
    }
}

impl Eq for NodeIndex {}
