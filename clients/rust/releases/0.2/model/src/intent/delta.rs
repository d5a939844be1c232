//! Differences between two versions of the intent.

use super::{Intent, JobProgress, Network, Node, ObjectRecord, Placed, Service, Trust};
use crate::{
    ids::{Name, NodeId, Vni},
    map::Map,
    settings::ClusterSettings,
    shared::Shared,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Difference between two versions of the intent. In its maps, `Some` is a new or changed entry and `None` a removed
/// one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct IntentDelta {
    /// Revision that it applies to. 0: this is a snapshot. A node at another revision requests a snapshot.
    pub from: u64,
    /// Revision that it leads to.
    pub to: u64,
    pub cluster: String,
    pub nodes: BTreeMap<NodeId, Option<Node>>,
    pub networks: BTreeMap<Name, Option<Network>>,
    pub services: BTreeMap<Name, Option<Service>>,
    pub blocks: BTreeMap<Vni, Option<BTreeMap<u32, NodeId>>>,
    pub placements: BTreeMap<Name, Option<Shared<Placed>>>,
    #[serde(default)]
    pub leaving: BTreeMap<Name, Option<Shared<Placed>>>,
    #[serde(default)]
    pub trust: Option<Trust>,
    /// All settings, if any of them changed. Always present in a snapshot.
    #[serde(default)]
    pub settings: Option<ClusterSettings>,
    #[serde(default)]
    pub jobs: BTreeMap<Name, Option<JobProgress>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub records: BTreeMap<String, Option<ObjectRecord>>,
}

fn diff<K: Ord + Clone, V: PartialEq + Clone>(
    old: &Shared<BTreeMap<K, V>>,
    new: &Shared<BTreeMap<K, V>>,
) -> BTreeMap<K, Option<V>> {
    if old.same(new) {
        return BTreeMap::new();
    }
    let gone = old.keys().filter(|k| !new.contains_key(k)).map(|k| (k.clone(), None));
    let changed = new
        .iter()
        .filter(|(k, v)| old.get(k) != Some(v))
        .map(|(k, v)| (k.clone(), Some(v.clone())));
    gone.chain(changed).collect()
}

fn patch<K: Ord + Clone, V: Clone>(map: &mut Shared<BTreeMap<K, V>>, delta: BTreeMap<K, Option<V>>) {
    // A map without changes stays shared with other versions.
    for (k, v) in delta {
        match v {
            Some(v) => map.insert(k, v),
            None => map.remove(&k),
        };
    }
}

/// Like [`diff`], but the cost depends only on the difference.
fn changes<K: Ord + Clone, V: PartialEq + Clone>(old: &Map<K, V>, new: &Map<K, V>) -> BTreeMap<K, Option<V>> {
    old.diff(new).map(|(k, _, v)| (k.clone(), v.cloned())).collect()
}

fn take<K: Ord + Clone, V: Clone>(map: &mut Map<K, V>, delta: BTreeMap<K, Option<V>>) {
    for (k, v) in delta {
        match v {
            Some(v) => map.insert(k, v),
            None => map.remove(&k),
        };
    }
}

impl Intent {
    pub fn delta_to(&self, new: &Intent) -> IntentDelta {
        IntentDelta {
            from: self.revision,
            to: new.revision,
            cluster: new.cluster.clone(),
            nodes: diff(&self.nodes, &new.nodes),
            networks: diff(&self.networks, &new.networks),
            services: changes(&self.services, &new.services),
            blocks: diff(&self.blocks, &new.blocks),
            placements: changes(&self.placements, &new.placements),
            leaving: changes(&self.leaving, &new.leaving),
            jobs: changes(&self.jobs, &new.jobs),
            records: changes(&self.records, &new.records),
            trust: (self.trust != new.trust).then(|| new.trust.clone()),
            // A snapshot contains the defaults too, since another release may have others.
            settings: (self.revision == 0 || self.settings != new.settings).then(|| new.settings.clone()),
        }
    }

    /// Applies a delta made from this revision, or a snapshot, which replaces everything. Returns `false` and changes
    /// nothing if the delta was made from another revision.
    pub fn apply(&mut self, delta: IntentDelta) -> bool {
        if delta.from == 0 {
            *self = Intent::default();
        }
        if delta.from != self.revision {
            return false;
        }
        self.revision = delta.to;
        self.cluster = delta.cluster;
        patch(&mut self.nodes, delta.nodes);
        patch(&mut self.networks, delta.networks);
        take(&mut self.services, delta.services);
        patch(&mut self.blocks, delta.blocks);
        take(&mut self.placements, delta.placements);
        take(&mut self.leaving, delta.leaving);
        take(&mut self.jobs, delta.jobs);
        take(&mut self.records, delta.records);
        if let Some(trust) = delta.trust {
            self.trust = trust;
        }
        if let Some(settings) = delta.settings {
            self.settings = settings;
        }
        true
    }
}
