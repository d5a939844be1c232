//! A node's Docker engine, as netd-run describes it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Annotations, defaults::is_default};

/// `PUT /v1/engine`: the Docker engine of this node. The leader keeps it in the node's annotation `netd.engine`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct EngineDescription {
    /// Version of the engine.
    pub version: String,
    /// Its labels, for the constraint `engine.labels.NAME`.
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// Names of its plug-ins by type, such as `Log` or `Volume`.
    #[serde(skip_serializing_if = "is_default")]
    pub plugins: BTreeMap<String, BTreeSet<String>>,
    /// Its `node-generic-resources` by kind.
    #[serde(skip_serializing_if = "is_default")]
    pub resources: BTreeMap<String, GenericResource>,
}

impl EngineDescription {
    /// An annotation, not a stored field: every node with Docker has one, and a field would bar release 0.2 unasked.
    pub const ANNOTATION: &str = "netd.engine";
    /// Most bytes of its JSON, half of a node's annotations.
    pub const MAX_BYTES: usize = 32 << 10;

    /// Reads it from a node's annotations.
    pub fn of(annotations: &Annotations) -> Option<EngineDescription> {
        serde_json::from_str(annotations.get(Self::ANNOTATION)?).ok()
    }

    /// The value of the annotation.
    pub fn to_annotation(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// An amount of one kind of resource, such as GPUs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct GenericResource {
    /// Number of units.
    pub count: u64,
    /// Names of all the node's units; empty if they are only counted.
    #[serde(skip_serializing_if = "is_default")]
    pub names: Vec<String>,
}
