//! Differences between two versions of the intent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Intent, JobProgress, Network, Node, ObjectRecord, Placed, Service, Trust};
use crate::{
    copy_on_write::Shared,
    defaults::is_default,
    fields::{ClusterFields, Fields, NetworkFields, NodeFields},
    ids::{Name, NodeId, Vni},
    ledger::{Grant, Ledger},
    map::Map,
    register::{UnnamedVolumes, VolumeMove, VolumeRecord, Writers},
    replica_files::ReplicaFiles,
    settings::ClusterSettings,
};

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
    #[serde(default, skip_serializing_if = "is_default")]
    pub fields: FieldsDelta,
}

/// Difference between two versions of [`Fields`]. It holds all fields of each object that has changed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FieldsDelta {
    #[serde(skip_serializing_if = "is_default")]
    cluster: Option<Shared<ClusterFields>>,
    #[serde(skip_serializing_if = "is_default")]
    networks: BTreeMap<Name, Option<NetworkFields>>,
    #[serde(skip_serializing_if = "is_default")]
    nodes: BTreeMap<NodeId, Option<NodeFields>>,
    #[serde(skip_serializing_if = "is_default")]
    ledgers: BTreeMap<Vni, Option<LedgerDelta>>,
    #[serde(skip_serializing_if = "is_default")]
    register: RegisterDelta,
    #[serde(skip_serializing_if = "is_default")]
    unnamed_volumes: BTreeMap<Name, Option<UnnamedVolumes>>,
    #[serde(skip_serializing_if = "is_default")]
    replica_files: BTreeMap<String, Option<ReplicaFiles>>,
}

/// The register is large and changes often, so it does not travel with the other fields of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RegisterDelta {
    volumes: BTreeMap<String, Option<VolumeRecord>>,
    moves: BTreeMap<String, Option<VolumeMove>>,
    writers: BTreeMap<Name, Option<Writers>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LedgerDelta {
    grants: BTreeMap<u32, Option<Grant>>,
    recalled: BTreeMap<u32, u64>,
}

impl LedgerDelta {
    fn between(old: Option<&Ledger>, new: &Ledger) -> LedgerDelta {
        LedgerDelta {
            grants: changes(&old.unwrap_or(&Ledger::default()).grants, &new.grants),
            recalled: new.recalled.clone(),
        }
    }
}

impl FieldsDelta {
    fn between(old: &Fields, new: &Fields) -> FieldsDelta {
        let mut networks = changes(&old.networks, &new.networks);
        if old.cluster.encryption_phase != new.cluster.encryption_phase {
            // A worker's stored intent may lack the fields of networks that were created before it knew named fields.
            networks.extend(
                new.encrypted_networks()
                    .map(|name| (name.clone(), Some(new.network(name)))),
            );
        }
        let cluster = (old.cluster != new.cluster).then(|| new.cluster.without_register());
        let (had, has) = (&old.cluster.register, &new.cluster.register);
        FieldsDelta {
            cluster: cluster
                .filter(|new| *new != old.cluster.without_register())
                .map(Shared::new),
            register: RegisterDelta {
                volumes: changes(&had.volumes, &has.volumes),
                moves: changes(&had.moves, &has.moves),
                writers: changes(&had.writers, &has.writers),
            },
            unnamed_volumes: changes(&old.cluster.unnamed_volumes, &new.cluster.unnamed_volumes),
            replica_files: changes(&old.cluster.replica_files, &new.cluster.replica_files),
            networks,
            nodes: changes(&old.nodes, &new.nodes),
            ledgers: old
                .ledgers
                .diff(&new.ledgers)
                .map(|(vni, old, new)| (*vni, new.map(|new| LedgerDelta::between(old, new))))
                .collect(),
        }
    }

    fn apply(self, to: &mut Fields) {
        if let Some(mut cluster) = self.cluster {
            cluster.register = to.cluster.register.clone();
            cluster.unnamed_volumes = to.cluster.unnamed_volumes.clone();
            cluster.replica_files = to.cluster.replica_files.clone();
            to.cluster = cluster;
        }
        if !self.unnamed_volumes.is_empty() {
            take(&mut to.cluster.unnamed_volumes, self.unnamed_volumes);
        }
        if !self.replica_files.is_empty() {
            take(&mut to.cluster.replica_files, self.replica_files);
        }
        if !is_default(&self.register) {
            let register = &mut to.cluster.register;
            take(&mut register.volumes, self.register.volumes);
            take(&mut register.moves, self.register.moves);
            take(&mut register.writers, self.register.writers);
        }
        take(&mut to.networks, self.networks);
        take(&mut to.nodes, self.nodes);
        for (vni, delta) in self.ledgers {
            let Some(delta) = delta else {
                to.ledgers.remove(&vni);
                continue;
            };
            let ledger = to.ledgers.or_default(vni);
            take(&mut ledger.grants, delta.grants);
            ledger.recalled = delta.recalled;
        }
    }
}

fn diff<K: Ord + Clone, V: PartialEq + Clone>(
    old: &Shared<BTreeMap<K, V>>,
    new: &Shared<BTreeMap<K, V>>,
) -> BTreeMap<K, Option<V>> {
    if old.same(new) {
        return BTreeMap::new();
    }

    // Both maps are sorted, so one walk compares them. A leader does this for each node that has missed a broadcast.
    let mut differences = BTreeMap::new();
    let mut old = old.iter().peekable();
    for (key, value) in new {
        while let Some((removed, _)) = old.next_if(|(old_key, _)| *old_key < key) {
            differences.insert(removed.clone(), None);
        }
        let former = old.next_if(|(old_key, _)| *old_key == key);
        if former.is_none_or(|(_, former)| former != value) {
            differences.insert(key.clone(), Some(value.clone()));
        }
    }
    differences.extend(old.map(|(removed, _)| (removed.clone(), None)));
    differences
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
            fields: FieldsDelta::between(&self.fields, &new.fields),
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
        delta.fields.apply(&mut self.fields);
        if let Some(trust) = delta.trust {
            self.trust = trust;
        }
        if let Some(settings) = delta.settings {
            self.settings = settings;
        }
        true
    }
}
