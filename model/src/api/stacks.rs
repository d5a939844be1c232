//! `PUT /v1/stacks/NAME` deploys a whole stack, and `GET /v1/stacks/NAME` shows how far that has come.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{FileSpec, Payload, StackPreview};
use crate::{ApiError, Name, NetworkSpec, ServiceSpec, defaults::is_default};

/// A stack as it is to run. Its objects get the label `com.docker.stack.namespace`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct StackSpec {
    /// Its networks. One that exists stays as it is, except that its labels can make its policy stricter.
    pub networks: BTreeMap<Name, NetworkSpec>,
    /// Its secrets. New content is stored as `NAME.v2`, `NAME.v3` and so on, and the services get that version.
    pub secrets: BTreeMap<String, FileSpec>,
    /// Its configs, which have versions too.
    pub configs: BTreeMap<String, FileSpec>,
    /// Its services, at most 2,000.
    pub services: BTreeMap<Name, StackService>,
    /// Docker's `AuthConfig` as JSON, by the host of a registry. The services with an image from there pull with it.
    pub logins: BTreeMap<String, Payload>,
    /// Set if the stack is a Compose project, whose services stay on the node with their data.
    pub project: Option<ComposeProject>,
    /// Deploys only these services, and leaves the others as they are. Default: all.
    pub only: BTreeSet<Name>,
    /// Removes the stack's services that `services` lacks.
    pub prune: bool,
    /// When to pin the tag of an image to its present digest.
    pub resolve_images: ResolveImages,
    /// Lets the services write to files that another service or container writes to.
    pub share_data: bool,
    /// The numbers of the parts that were sent ahead, because the stack exceeds one request.
    pub parts: Vec<u64>,
}

impl StackSpec {
    /// The limit for the JSON of one request, 1.5 MiB. More would not fit into the stream from a worker to the leader.
    pub const MAX_REQUEST_BYTES: usize = 3 << 19;
    /// The limit for the JSON of all parts together, 128 MiB.
    pub const MAX_BYTES: usize = 128 << 20;
    /// The most services of one stack.
    pub const MAX_SERVICES: usize = 2000;

    /// Whether the deployment concerns this one of its `services`.
    pub fn selects(&self, service: &Name) -> bool {
        self.only.is_empty() || self.only.contains(service)
    }
}

/// A service of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct StackService {
    /// Its whole specification. A job runs again at each deployment.
    pub spec: ServiceSpec,
    /// The services of the stack that come first. An unknown name is ignored, and so is one that closes a cycle.
    #[serde(default, skip_serializing_if = "is_default")]
    pub depends_on: BTreeMap<Name, Dependency>,
    /// The jobs that run one after another before its tasks start or are replaced. Its old tasks stop first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pre_start: Vec<PreStartStep>,
    /// The service's `changed` from which `spec` was derived, or 0 if it was absent. If the service has changed since,
    /// the request is refused with the reason `changed`. Changes during a deployment for which it waits do not count.
    #[serde(default, skip_serializing_if = "is_default")]
    pub seen: Option<u64>,
}

/// What a service needs of another one, before it is created or changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Dependency {
    /// The other must be ready. By default, it must only have started, and an update of it must have ended.
    /// A job must always have completed.
    pub ready: bool,
    /// A failure of the other is only a warning.
    pub optional: bool,
    /// The service restarts if the deployment replaces the other's tasks.
    pub restart: bool,
}

/// A step of a service's `pre_start`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PreStartStep {
    /// The name of its job, which stays with its logs if it fails.
    pub name: Name,
    /// The job. It gets the service's constraints, way out, and the mounts of its first replica.
    pub spec: ServiceSpec,
}

/// How Compose knows a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ComposeProject {
    /// The label `com.docker.compose.project` of the containers that Compose has made.
    pub name: String,
    /// The name that each service has in the project's file.
    pub keys: BTreeMap<Name, String>,
    /// The absolute path of the project's directory.
    pub directory: String,
    /// The host name of the node that has this directory, if one has. New data goes there.
    pub host: Option<String>,
    /// The host names of the nodes whose data counts, if several may have some.
    pub data_on: Vec<String>,
}

/// When a deployment pins a tag to its digest. If the registry fails, a service with the same tag keeps its digest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ResolveImages {
    /// At each deployment.
    #[default]
    Always,
    /// If the service is new, or names another image than before.
    Changed,
    /// Never. Images are not checked either.
    Never,
}

/// A deployment or a rollback of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DeploymentView {
    /// Its number, which a repeat of its request gets too.
    pub id: u64,
    /// Whether it undoes the stack's last deployment.
    pub is_rollback: bool,
    /// How far it has come.
    pub state: DeploymentState,
    /// What it does to each object. Empty while it waits for its turn.
    pub changes: Vec<ObjectChange>,
    /// Until it has ended: what each unfinished service of the stack's running deployment waits for.
    pub progress: BTreeMap<Name, String>,
    /// Its decisions that the user may not expect.
    pub notes: Vec<String>,
    /// Faults that do not stop it.
    pub warnings: Vec<String>,
    /// The cluster's revision with its last change.
    pub revision: u64,
    /// Once it has ended: the number of the stack's ready tasks.
    pub healthy: usize,
    /// Once it has ended: the number of tasks that the stack should have.
    pub wanted: usize,
    /// Why it has failed, what runs now, and the way back.
    pub error: Option<ApiError>,
    /// Only in a dry run: its effects on routes, guards and data.
    pub preview: Option<StackPreview>,
}

/// How far a deployment has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum DeploymentState {
    /// An earlier deployment of the stack has yet to end. This one is checked at its turn.
    #[default]
    Waiting,
    /// The leader has admitted it, and carries it out.
    Running,
    /// All changes are made, and the tasks are ready unless it had `detach`. A dry run that passes has this state too.
    Done,
    /// It was refused at its turn, has failed, or was cancelled. The changes so far stay.
    Failed,
}

impl DeploymentState {
    /// Whether the state is final.
    pub fn has_ended(self) -> bool {
        matches!(self, DeploymentState::Done | DeploymentState::Failed)
    }
}

/// What a deployment does to one object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ObjectChange {
    /// `network`, `secret`, `config`, `service` or `job`.
    pub kind: String,
    /// The object's name.
    pub name: String,
    /// Completes the sentence "it is ...", such as `created`, `updated`, `unchanged` or `removed`.
    pub action: String,
    /// The paths of the changed fields. Their values are left out, since variables may hold passwords.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fields: Vec<String>,
    /// Whether the change has been made.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_made: bool,
}

impl ObjectChange {
    /// A change without fields that is yet to be made.
    pub fn new(kind: &str, name: impl ToString, action: &str) -> ObjectChange {
        ObjectChange {
            kind: kind.to_owned(),
            name: name.to_string(),
            action: action.to_owned(),
            fields: Vec::new(),
            is_made: false,
        }
    }
}
