//! Ids, versions, times and annotations of the cluster's objects.

use std::{collections::BTreeMap, fmt, sync::LazyLock};

use serde::{Deserialize, Serialize};

use super::Intent;
use crate::fields::{ClusterFields, FieldSet, Fields, ObjectPatch};
use crate::{
    Map,
    ids::{Name, NodeId},
    spec::FileKind,
};

/// Text that programs keep with an object, by key. netd and its programs act on keys that begin with `netd.` or
/// `docker.`.
pub type Annotations = BTreeMap<String, String>;

/// Identity and age of an object. Times are milliseconds since 1970, by the leader's clock.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Meta {
    /// 25 characters of a-z and 0-9. A later object with the same name has another id. The exception is a network
    /// with the same `vni` and no labels or annotations.
    pub id: String,
    /// Time of its creation; 0: not recorded.
    pub created_ms: u64,
    /// Time of the change that made `version`; 0: unknown.
    pub updated_ms: u64,
    /// Revision of the last change of its configuration. `If-Match` accepts it.
    pub version: u64,
    /// Start of a service's `rollout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout_started_ms: Option<u64>,
    /// Completion of a service's `rollout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout_ended_ms: Option<u64>,
}

/// Names an object of any kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObjectKey {
    Cluster,
    Node(NodeId),
    Network(Name),
    Service(Name),
    File(FileKind, String),
}

impl Fields {
    /// The JSON of an object's fields, if any is set.
    pub fn json(&self, key: &ObjectKey) -> Option<String> {
        match key {
            ObjectKey::Cluster => ClusterFields {
                new_ports: Map::new(),
                ports_opened_at: 0,
                begun_moves: Map::new(),
                moves_after_failures: Map::new(),
                ..self.cluster.without_register()
            }
            .json(),
            ObjectKey::Network(name) => self.networks.get(name)?.json(),
            ObjectKey::Node(id) => self.nodes.get(id)?.json(),
            ObjectKey::Service(_) | ObjectKey::File(..) => None,
        }
    }
}

impl ObjectPatch {
    pub fn object(&self) -> ObjectKey {
        match self {
            ObjectPatch::Cluster(_) => ObjectKey::Cluster,
            ObjectPatch::Network(name, _) => ObjectKey::Network(name.clone()),
            ObjectPatch::Node(id, _) => ObjectKey::Node(*id),
        }
    }
}

impl ObjectKey {
    pub fn kind(&self) -> &'static str {
        match self {
            ObjectKey::Cluster => "cluster",
            ObjectKey::Node(_) => "node",
            ObjectKey::Network(_) => "network",
            ObjectKey::Service(_) => "service",
            ObjectKey::File(kind, _) => kind.noun(),
        }
    }

    pub fn name(&self) -> String {
        match self {
            ObjectKey::Cluster => "self".to_owned(),
            ObjectKey::Node(id) => id.to_string(),
            ObjectKey::Network(name) | ObjectKey::Service(name) => name.to_string(),
            ObjectKey::File(_, name) => name.clone(),
        }
    }
}

/// `KIND/NAME`. Stored data and ids depend on this form.
impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind(), self.name())
    }
}

/// The parts of an object that its positional form has no room for. Snapshots hold the fields in this order.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ObjectRecord {
    /// Revision that created a secret, a config, or a network with labels or annotations. Otherwise 0.
    pub created: u64,
    pub version: u64,
    pub created_ms: u64,
    pub updated_ms: u64,
    pub rollout_started_ms: Option<u64>,
    pub rollout_ended_ms: Option<u64>,
    /// Networks, secrets and configs only.
    pub labels: BTreeMap<String, String>,
    /// A service has them in its specification instead.
    pub annotations: Annotations,
    /// Secrets and configs only.
    pub template: bool,
}

/// Hashes text to 25 characters of a-z and 0-9. All releases must agree on the result.
pub fn object_id(text: &str) -> String {
    // The multiplier of PCG's 128-bit generator.
    const MULTIPLIER: u128 = 0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645;
    let mut hash = text.bytes().chain([0]).fold(MULTIPLIER, |hash, byte| {
        let product = (hash ^ u128::from(byte)).wrapping_mul(MULTIPLIER);
        product ^ (product >> 64)
    });
    let digit = |_| {
        let value = (hash % 36) as u32;
        hash /= 36;
        char::from_digit(value, 36)
    };
    (0..25).filter_map(digit).collect()
}

impl Intent {
    /// The record of an object, or an empty one.
    pub fn record(&self, key: &ObjectKey) -> &ObjectRecord {
        static EMPTY: LazyLock<ObjectRecord> = LazyLock::new(ObjectRecord::default);
        self.records.get(&key.to_string()).unwrap_or(&EMPTY)
    }

    /// The id derives from numbers that the log gives out in rotation, so objects without a record have one too.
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
