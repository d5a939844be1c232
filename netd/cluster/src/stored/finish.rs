//! Raises a state of the formats 1 to 5 to format 6, as `netctl cluster upgrade --finish` of release 0.6 did.
//!
//! That changes no setting. It only records the *older sharers*: services that may have shared their files before
//! release 0.5. They are exempt from that release's rule which keeps two copies of one program off the same files.

use std::collections::BTreeMap;

use model::{
    Intent, Name, Release, data_sharing,
    fields::{ClusterFields, ObjectPatch, Patch},
    format::{self, PREVIOUS},
};

/// The first format that stores [`ClusterFields::older_sharers`].
const STORES_SHARERS: Release = Release(0, 5);

/// Maximum entries in that field. With the longest names they take 150 KiB of the 256 KiB that the cluster's fields
/// may have. Nodes that have run 0.5 or 0.6 in the older format keep complete lists of their own.
const MAX_OLDER_SHARERS: usize = 2000;

/// Returns the older sharers with their indices. In a format that cannot store them, every present pair counts.
pub fn older_sharers(intent: &Intent) -> BTreeMap<Name, u32> {
    if format::of(intent) < STORES_SHARERS {
        data_sharing::services_with_similar(intent)
    } else {
        intent.fields.cluster.older_sharers.clone()
    }
}

/// Returns `intent` as it is after the hold has ended. One that is not on hold stays the same.
pub fn outcome(intent: &Intent, older_sharers: BTreeMap<Name, u32>) -> Intent {
    let mut after = intent.clone();
    if format::is_held(intent) {
        after.fields.apply(&patch(intent, older_sharers));
    }
    after
}

/// Returns the change that ends the [hold](format::is_held). `older_sharers` is the leader's list.
pub(crate) fn patch(intent: &Intent, older_sharers: BTreeMap<Name, u32>) -> ObjectPatch {
    let mut fields = ClusterFields::default();
    fields.format = Some(PREVIOUS);
    if format::of(intent) < STORES_SHARERS {
        fields.older_sharers = older_sharers.into_iter().take(MAX_OLDER_SHARERS).collect();
    }
    ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), &fields))
}

#[cfg(test)]
mod tests {
    use model::intent::Service;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_format_changes_and_the_pairs_from_before_the_rule_are_recorded() {
        let mut intent = Intent {
            revision: 1,
            ..Intent::default()
        };
        let spec = json!({"run": {"image": "app", "mounts": [{"source": "files", "target": "/files"}]}});
        for (name, index) in [("a", 1), ("b", 2)] {
            let service = Service {
                index,
                spec: serde_json::from_value(spec.clone()).unwrap(),
                ..Service::default()
            };
            intent.services.insert(name.parse().unwrap(), service);
        }

        let with_pair = json!({"format": [0, 6], "older_sharers": {"a": 1, "b": 2}});
        for (minor, expected) in [
            (None, with_pair.clone()),
            (Some(4), with_pair),
            (Some(5), json!({"format": [0, 6]})),
            (Some(6), json!({"format": [0, 6]})),
            (Some(7), json!({"format": [0, 7]})),
        ] {
            intent.fields.cluster.format = minor.map(|minor| Release(0, minor));
            let after = outcome(&intent, older_sharers(&intent));
            assert_eq!(json!(*after.fields.cluster), expected, "from {minor:?}");
        }
    }
}
