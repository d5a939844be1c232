//! A node's Docker engine, as netd-run describes it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::DeviceList;
use crate::{Annotations, defaults::is_default, spec::ServiceSpec};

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
    /// Its `node-generic-resources` by kind. If none is for GPUs, `gpu` has those of NVIDIA's driver.
    #[serde(skip_serializing_if = "is_default")]
    pub resources: BTreeMap<String, GenericResource>,
    /// The host's device nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub devices: DeviceList,
    /// The devices in the engine's CDI files, as `VENDOR/CLASS=NAME`.
    #[serde(skip_serializing_if = "is_default")]
    pub cdi_devices: BTreeSet<String>,
    /// UUIDs of the host's GPUs; empty unless all are known.
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_uuids: Vec<String>,
    /// The runtimes that tasks can ask for.
    #[serde(skip_serializing_if = "is_default")]
    pub runtimes: BTreeSet<String>,
    /// Whether it runs with `userns-remap`.
    #[serde(skip_serializing_if = "is_default")]
    pub remaps_users: bool,
}

impl EngineDescription {
    /// The node's annotation that stores the description.
    pub const ANNOTATION: &str = "netd.engine";
    /// Most bytes of its JSON, half of a node's annotations.
    pub const MAX_BYTES: usize = 32 << 10;

    /// Reads it from a node's annotations.
    pub fn of(annotations: &Annotations) -> Option<EngineDescription> {
        serde_json::from_str(annotations.get(Self::ANNOTATION)?).ok()
    }

    /// The kind of resource that `--gpus` counts. Swarm's users have named it in several ways.
    pub fn gpu_kind(&self) -> &str {
        let names = ["gpu", "gpus", "nvidia-gpu", "nvidia_gpu", "amd-gpu", "amd_gpu"];
        let find = |name| self.resources.keys().find(|kind| kind.eq_ignore_ascii_case(name));
        names.into_iter().find_map(find).map_or("gpu", String::as_str)
    }

    /// The units that one task reserves here, by kind. `--gpus` and `--generic-resource` count the same GPUs.
    pub fn reserved_by<'a>(&'a self, spec: &'a ServiceSpec) -> BTreeMap<&'a str, u64> {
        let generic = spec.generic_resources.iter();
        let mut all: BTreeMap<_, _> = generic.map(|(kind, count)| (kind.as_str(), *count)).collect();
        let gpus = spec.host_access.counted_gpus();
        if gpus > 0 {
            let count = all.entry(self.gpu_kind()).or_default();
            *count = gpus.max(*count);
        }
        all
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
