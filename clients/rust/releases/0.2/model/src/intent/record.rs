//! Ids, versions, times and annotations of the cluster's objects.

use super::Intent;
use current::intent::{Meta, ObjectKey, ObjectRecord, object_id};
use std::sync::LazyLock;

impl Intent {
    /// The record of an object, or an empty one.
    pub fn record(&self, key: &ObjectKey) -> &ObjectRecord {
        static EMPTY: LazyLock<ObjectRecord> = LazyLock::new(ObjectRecord::default);
        self.records.get(&key.to_string()).unwrap_or(&EMPTY)
    }

    /// The id derives from numbers that the log gives out in rotation, so objects of release 0.1 have one too.
    pub fn meta(&self, key: &ObjectKey) -> Meta {
        let record = self.record(key);
        let (number, changed) = match key {
            ObjectKey::Service(name) => self.services.get(name).map(|s| (s.index, s.changed)).unzip(),
            ObjectKey::Network(name) => (self.networks.get(name).map(|n| n.vni.get()), None),
            _ => (None, None),
        };
        Meta {
            id: object_id(&format!(
                "{}/{key}/{}/{}",
                self.cluster,
                number.unwrap_or(0),
                record.created
            )),
            created_ms: record.created_ms,
            updated_ms: record.updated_ms,
            version: changed.unwrap_or(record.version.max(1)),
            rollout_started_ms: record.rollout_started_ms,
            rollout_ended_ms: record.rollout_ended_ms,
        }
    }

    /// The names of the objects of one kind whose records differ in `new`, with both records.
    pub fn changed_records<'a>(
        &'a self,
        new: &'a Intent,
        kind: &'a str,
    ) -> impl Iterator<Item = (&'a str, [Option<&'a ObjectRecord>; 2])> {
        let all = self.records.diff(&new.records);
        all.filter_map(move |(key, old, new)| Some((key.strip_prefix(kind)?.strip_prefix('/')?, [old, new])))
    }
}
