//! `POST /v1/stacks/NAME/preview`: the leader runs a deployment on a copy of its state, and describes the result.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::PolicyModes;
use crate::{
    Name, NetworkSpec, ServiceSpec,
    api::{FileKind, Payload},
};

/// The requests of a deployment. They take effect in the order of these fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct StackChange {
    /// Jobs that an earlier deployment has left, and that are removed.
    pub earlier_jobs: BTreeSet<Name>,
    /// The networks to create.
    pub networks: Vec<NewNetwork>,
    /// The secrets to create, each with its content if an HTTPS route reads it, and otherwise with null.
    pub secrets: BTreeMap<String, Option<Payload>>,
    /// The names of the configs to create.
    pub configs: BTreeSet<String>,
    /// The changes of services.
    pub steps: Vec<StackStep>,
    /// New modes of policy for existing networks.
    pub modes: BTreeMap<Name, PolicyModes>,
}

impl StackChange {
    /// Lists the secrets and configs, each with its content if that is given.
    pub fn files(&self) -> impl Iterator<Item = (FileKind, &String, Option<&Payload>)> {
        let secrets = self.secrets.iter();
        let secrets = secrets.map(|(name, content)| (FileKind::Secret, name, content.as_ref()));
        secrets.chain(self.configs.iter().map(|name| (FileKind::Config, name, None)))
    }
}

/// A network that a deployment creates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewNetwork {
    /// Its name.
    pub name: Name,
    /// The body of its `PUT`.
    pub spec: NetworkSpec,
}

/// One step of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum StackStep {
    /// Creates a service, or replaces its specification.
    Store {
        /// Its name.
        name: Name,
        /// Its whole specification.
        spec: Box<ServiceSpec>,
        /// Whether it may take HTTPS routes that a later step removes from another service.
        #[serde(default)]
        take_routes: bool,
    },
    /// Creates a job, and removes it again.
    RunJob {
        /// Its name.
        name: Name,
        /// Its whole specification.
        spec: Box<ServiceSpec>,
    },
    /// Removes the service of this name.
    Prune(Name),
}

/// What a deployment would lead to. Routes, guards and data are those of the services that it creates, changes or
/// removes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StackPreview {
    /// The services that the deployment stores.
    pub services: BTreeMap<Name, ServicePreview>,
    /// HTTPS routes.
    pub routes: Vec<RoutePreview>,
    /// Whatever narrows access.
    pub guards: Vec<GuardPreview>,
    /// Volumes and binds that tasks write to.
    pub data: Vec<DataPreview>,
}

/// A service after a deployment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServicePreview {
    /// The number of its tasks, by host name.
    pub tasks: BTreeMap<String, u32>,
    /// Why some tasks would have no node.
    pub problem: Option<String>,
    /// The warnings that the leader would return when it stores the service.
    pub warnings: Vec<String>,
}

/// The service that an HTTPS route leads to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RoutePreview {
    /// The host name, with the path if there is one.
    pub route: String,
    /// Null if the route is new.
    pub before: Option<Name>,
    /// Null if the route is removed.
    pub after: Option<Name>,
}

/// What becomes of a guard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuardPreview {
    /// The guard in words, such as "the allow list of web (192.0.2.0/24)".
    pub guard: String,
    /// What the deployment does to it.
    pub effect: GuardEffect,
}

/// What a deployment does to a guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum GuardEffect {
    /// Its service or route did not have it before.
    Set,
    /// Its service or route has it before and after.
    Kept,
    /// Traffic that it has kept out is admitted afterwards.
    Lifted,
}

/// The services that write to a volume or bind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DataPreview {
    /// The volume's name or the bind's path. It may be a template, as in `data-{{.Task.Slot}}`.
    pub source: String,
    /// The hosts on which the leader has recorded its files. Without a record, there may still be files.
    pub hosts: BTreeSet<String>,
    /// Its writers now.
    pub before: BTreeSet<Name>,
    /// Its writers after the deployment.
    pub after: BTreeSet<Name>,
    /// The writers whose tasks would change their host, and so leave the files behind. Files that netd knows to be on
    /// shared storage have none.
    pub moves: Vec<WriterMove>,
}

/// A service whose tasks move away from the files that it or its predecessor has written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WriterMove {
    /// Its name after the deployment.
    pub service: Name,
    /// The hosts where it would no longer run.
    pub from: BTreeSet<String>,
    /// The hosts where those tasks would run instead.
    pub to: BTreeSet<String>,
}
