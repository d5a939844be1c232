//! The commands in the Raft log, and their results.
//!
//! Each [`Command`] changes the *intent*, the desired state of the cluster, when [`super::State::apply`] runs it.
//! Commands are stored with postcard, which identifies variants and fields by position. So nothing here may be
//! reordered or removed, and new variants go at the end (docs/design/state.md, "Formats").

use std::{cell::Cell, collections::BTreeMap, fmt, mem::take};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use model::{
    ClusterSettings, Name, NetworkSpec, NodeId, PortSpec, ServiceSpec, Vni,
    api::{FileKind, FileSpec},
    fields::{FieldSet, ObjectPatch, Requirement},
    intent::{Availability, Machine, ObjectKey, Placed, Role, SlotSet, Trust},
    settings::Change,
};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{
    addresses::AddressChange,
    fences::FenceId,
    recovery::Survivor,
    stored::{
        codec::{self, CodecError},
        requirements,
    },
    volumes::VolumeChange,
};

/// A log entry: a command with its request id and log time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// Random id chosen by the proposer: a retry with the same id is applied once and gets the first answer.
    pub request: u128,
    /// Log time in ms, from the leader's monotonic clock. A time earlier than the state's is raised to it.
    pub time_ms: u64,
    pub command: Command,
}

impl Envelope {
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode_entry(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Envelope, CodecError> {
        codec::decode_entry(bytes)
    }
}

/// A change of intent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a log. Answer: [`Applied::Node`].
    InitCluster(InitCluster),
    /// Adds a node. A known key keeps its id. Answer: [`Applied::Node`].
    AddNode(NewNode),
    /// Removes a node permanently, moves its slots and quarantines its blocks. Refused for the last manager.
    RemoveNode { node: NodeId },
    /// Marks a node as down after its grace period, or as up again.
    SetNodeDown {
        node: NodeId,
        /// `true` moves its slots away; `false` makes it eligible again.
        down: bool,
    },
    /// Keeps the number of `SetAvailability`. Use [`Command::UpdateNode`].
    Retired4(Retired),
    /// Changes a node's availability, labels or task limit.
    UpdateNode { node: NodeId, update: NodeUpdate },
    /// Records a node's reported machine details. The leader proposes this when they change.
    SetMachine { node: NodeId, machine: Machine },
    /// Moves running slots towards a fresh placement. Answer: [`Applied::Moved`].
    Rebalance {
        service: Name,
        /// Most slots to move.
        budget: u32,
    },
    /// Creates a network, and allocates its VNI and subnets.
    /// Answer: [`Applied::Network`].
    CreateNetwork {
        /// Name, not taken yet.
        name: Name,
        spec: NetworkSpec,
        /// Routes of hosts, as the proposer knows them; default routes do not count.
        avoid: Vec<IpNet>,
    },
    /// Removes a network. Refused while a service is on it.
    RemoveNetwork { name: Name },
    /// Creates a service, and places its slots. Answer: [`Applied::Service`].
    CreateService {
        /// Name, not taken yet.
        name: Name,
        spec: ServiceSpec,
    },
    /// Keeps the number of `UpdateService`. Use [`Command::ReplaceService`] or [`Command::Scale`].
    Retired11(Retired),
    /// Replaces a service's whole spec. Starts a rollout if tasks must be replaced, or resumes a paused one. The leader
    /// drives it with [`Command::Advance`]. Answer: [`Applied::Service`].
    ReplaceService {
        name: Name,
        spec: ServiceSpec,
        /// The `Service::changed` that the sender read. The command is refused if that has changed since.
        seen: u64,
    },
    /// Restores the previous spec. Refused if there is none. Answer: [`Applied::Service`].
    Rollback { name: Name },
    /// Advances a rollout. Has no effect if the generation differs or no rollout is running.
    Advance {
        service: Name,
        /// The target generation.
        generation: u64,
        /// Slots that switch to the new generation now.
        slots: SlotSet,
        /// The full set of desired surge slots. Those that fit on no node are omitted.
        surge: SlotSet,
    },
    /// The leader ends or stops a rollout.
    EndRollout {
        service: Name,
        /// As for [`Command::Advance`].
        generation: u64,
        end: RolloutEnd,
        /// The reason, for display.
        message: String,
    },
    /// Stops moved slots on their old node, once they are ready on the new one.
    Release {
        service: Name,
        /// The old node.
        node: NodeId,
        /// Slots that are not leaving this node are ignored.
        slots: SlotSet,
    },
    /// Sets a service's number of replicas. Answer: [`Applied::Service`].
    Scale { name: Name, replicas: u32 },
    /// Stops the service's tasks and quarantines its allocations.
    RemoveService { name: Name },
    /// Records the ports of [`PortSpec::AUTO`] that hosts use, so that they are not allocated.
    SeePorts(Vec<u16>),
    /// Adds a published port. Idempotent. Answer: [`Applied::Published`].
    Publish { service: Name, port: PortSpec },
    /// Takes a published port away. Answer: [`Applied::Published`].
    Unpublish {
        service: Name,
        /// The target must match only if it differs from the published port.
        port: PortSpec,
    },
    /// Gives a node one more block of a network. Answer: [`Applied::Block`].
    AssignBlock { node: NodeId, vni: Vni },
    /// Returns a node's blocks, which are then quarantined.
    ReleaseBlocks {
        node: NodeId,
        vni: Vni,
        /// Blocks that the node does not hold are ignored.
        blocks: Vec<u32>,
    },
    /// Sets (`Some`) or deletes (`None`) secrets.
    SetSecrets(BTreeMap<String, Option<Secret>>),
    /// Changes cluster settings atomically.
    UpdateSettings(Vec<Change>),
    /// Promotes or demotes a node. The proposer must remove a manager from Raft before demoting it. Answer:
    /// [`Applied::Raft`] for a manager.
    SetRole {
        node: NodeId,
        role: Role,
        /// Where its managers' RPC listens (`ip:port`); managers only.
        rpc: Option<String>,
    },
    /// Assigns a new Raft id to a manager that lost its log. Answer: [`Applied::Raft`].
    RenewRaft {
        node: NodeId,
        /// The id to replace. If the manager already has another, nothing changes.
        old: u64,
    },
    /// Adds a node if its token is valid. Checking it here keeps a lagging manager from accepting a revoked token.
    /// Answer: [`Applied::Node`].
    Join {
        /// As for [`Command::AddNode`].
        node: NewNode,
        /// The token's secret.
        secret: Secret,
        /// Applies only to a new node.
        availability: Availability,
    },
    /// Moves slots that have used up their restarts, and keeps the service's new slots off that node for ten minutes.
    /// Refused if any slot has nowhere to go.
    Avoid {
        service: Name,
        node: NodeId,
        /// Slots that are not on this node are ignored.
        slots: SlotSet,
    },
    /// Changes secrets, unless they have changed since `seen`.
    ReplaceSecrets {
        /// The `State::secrets_at` on which this change is based.
        seen: u64,
        /// Secrets to set (`Some`) or delete (`None`).
        secrets: BTreeMap<String, Option<Secret>>,
        /// The public part, which all nodes receive.
        trust: Trust,
    },
    /// Applies `command` if the object that it changes has one of these entity tags.
    IfMatch {
        tags: Vec<String>,
        #[serde(deserialize_with = "inner_command::<0, _, _>")]
        command: Box<Command>,
    },
    /// Stores a secret or config under a new name.
    CreateFile {
        kind: FileKind,
        name: String,
        spec: FileSpec,
    },
    /// Sets (`Some`) or removes (`None`) labels of a secret or config.
    LabelFile {
        kind: FileKind,
        name: String,
        labels: BTreeMap<String, Option<String>>,
    },
    /// Removes a secret or config. Refused while a service uses it.
    RemoveFile { kind: FileKind, name: String },
    /// Takes slots of a job out of the placement for good. Has no effect on another generation.
    EndJobTasks {
        service: Name,
        generation: u64,
        ends: JobEnds,
    },
    /// Applies `command`, and annotates the object that it creates or changes.
    Annotated {
        /// For a new network.
        labels: BTreeMap<String, String>,
        /// Annotations to set (`Some`) or remove (`None`).
        annotations: BTreeMap<String, Option<String>>,
        #[serde(deserialize_with = "inner_command::<1, _, _>")]
        command: Box<Command>,
    },
    /// Changes named fields of the cluster, a network or a node.
    SetFields {
        #[serde(with = "model::json_text")]
        patch: ObjectPatch,
        /// Creates or updates the same object: both take effect, or neither. See [`Command::with_fields`].
        #[serde(deserialize_with = "inner_command::<2, _, _>")]
        command: Option<Box<Command>>,
    },
    /// Keeps slots of a service other than a job from running again. Has no effect on another generation.
    EndTasks {
        service: Name,
        generation: u64,
        ends: JobEnds,
    },
    /// Changes the single addresses of a network.
    Addresses { vni: Vni, change: AddressChange },
    /// Changes the register of volumes.
    Volumes(VolumeChange),
    /// Lets other nodes start the slots that a node has lost.
    LiftFence(FenceId),
    /// Merges what a surviving node holds into a log that was restored.
    Meet {
        node: NodeId,
        #[serde(with = "model::json_text")]
        survivor: Box<Survivor>,
    },
    /// Rolls a failed update back to a specification that keeps its guards. Has no effect on another generation.
    /// The leader proposes it in place of [`RolloutEnd::RolledBack`].
    RollBackTo(GuardedRollback),
    /// Opens the new ports of a service. Has no effect unless `revision` has published the newest.
    OpenPorts { service: Name, revision: u64 },
    /// Begins and ends stop-first moves of a service's slots.
    Move(MoveStep),
    /// Like [`Command::Avoid`], for a slot whose task keeps failing at its start. Refused if the slot has moved for that
    /// reason within ten minutes.
    AvoidAfterFailures {
        service: Name,
        node: NodeId,
        slot: u32,
        /// The restarts that count towards the task's limit.
        attempts: u32,
    },
    /// Applies `command`, which lowers a service's replicas, and removes these slots before any other.
    DropFirst {
        slots: SlotSet,
        #[serde(deserialize_with = "inner_command::<1, _, _>")]
        command: Box<Command>,
    },
}

impl Command {
    /// Adds fields to `CreateNetwork`, `UpdateNode` or `UpdateSettings`. An empty patch leaves the command as it is.
    pub fn with_fields(self, patch: ObjectPatch) -> Command {
        if patch.requirement().is_none() {
            return self;
        }
        match self {
            Command::Annotated {
                labels,
                annotations,
                command,
            } => Command::Annotated {
                labels,
                annotations,
                command: Box::new(command.with_fields(patch)),
            },
            _ => Command::SetFields {
                patch,
                command: Some(Box::new(self)),
            },
        }
    }

    /// Wraps the command in [`Command::Annotated`] if there is anything to annotate.
    ///
    /// The annotations in the specification of a new network, secret or config move into the wrapper too, and so do
    /// a network's labels.
    pub fn annotated(self, mut annotations: BTreeMap<String, Option<String>>) -> Command {
        let mut command = self;
        let mut labels = BTreeMap::new();
        let inner = match &mut command {
            Command::SetFields {
                command: Some(inner), ..
            } => &mut **inner,
            other => other,
        };
        let spec_annotations = match inner {
            Command::CreateNetwork { spec, .. } => {
                labels = take(&mut spec.labels);
                take(&mut spec.annotations)
            }
            Command::CreateFile { spec, .. } => take(&mut spec.annotations),
            _ => BTreeMap::new(),
        };
        annotations.extend(spec_annotations.into_iter().map(|(key, value)| (key, Some(value))));

        if labels.is_empty() && annotations.is_empty() {
            return command;
        }
        Command::Annotated {
            labels,
            annotations,
            command: Box::new(command),
        }
    }

    /// The service whose configuration or rollout this command may change.
    pub(super) fn service(&self) -> Option<&Name> {
        match self {
            Command::CreateService { name, .. }
            | Command::ReplaceService { name, .. }
            | Command::Rollback { name }
            | Command::Scale { name, .. }
            | Command::RemoveService { name }
            | Command::Rebalance { service: name, .. }
            | Command::Publish { service: name, .. }
            | Command::Unpublish { service: name, .. }
            | Command::RollBackTo(GuardedRollback { service: name, .. })
            | Command::EndRollout { service: name, .. } => Some(name),
            Command::DropFirst { command, .. } => command.service(),
            _ => None,
        }
    }

    /// The object whose configuration this command may change. `None` for a joining node, which has no id yet.
    pub fn object(&self) -> Option<ObjectKey> {
        Some(match self {
            Command::IfMatch { command, .. } | Command::Annotated { command, .. } => command.object()?,
            Command::SetFields { patch, .. } => patch.object(),
            Command::InitCluster(_) | Command::UpdateSettings(_) => ObjectKey::Cluster,
            Command::CreateNetwork { name, .. } | Command::RemoveNetwork { name } => ObjectKey::Network(name.clone()),
            Command::UpdateNode { node, .. } | Command::RemoveNode { node } | Command::SetRole { node, .. } => {
                ObjectKey::Node(*node)
            }
            Command::CreateFile { kind, name, .. }
            | Command::LabelFile { kind, name, .. }
            | Command::RemoveFile { kind, name } => ObjectKey::File(*kind, name.clone()),
            _ => ObjectKey::Service(self.service()?.clone()),
        })
    }

    /// The names of services and networks that a client put into this command.
    pub fn names(&self) -> impl Iterator<Item = &Name> {
        let mut inner = self;
        while let Command::IfMatch { command, .. } | Command::Annotated { command, .. } = inner {
            inner = command;
        }

        let (name, spec) = match inner {
            Command::CreateNetwork { name, .. } | Command::RemoveNetwork { name } => (Some(name), None),
            Command::CreateService { name, spec } | Command::ReplaceService { name, spec, .. } => {
                (Some(name), Some(spec))
            }
            _ => (inner.service(), None),
        };
        name.into_iter().chain(spec.into_iter().flat_map(ServiceSpec::names))
    }

    /// Whether the command needs an addition to the log's original layout. Snapshots record whether the log has held one.
    pub(crate) fn extends_original_layout(&self) -> bool {
        if self.names().any(Name::has_underscore) {
            return true;
        }
        match self {
            Command::CreateService { spec, .. } | Command::ReplaceService { spec, .. } => spec.has_further_fields(),
            Command::IfMatch { .. }
            | Command::Annotated { .. }
            | Command::CreateFile { .. }
            | Command::LabelFile { .. }
            | Command::RemoveFile { .. }
            | Command::EndJobTasks { .. }
            | Command::EndTasks { .. }
            | Command::Addresses { .. }
            | Command::Volumes(_)
            | Command::LiftFence(_)
            | Command::Meet { .. }
            | Command::RollBackTo(_)
            | Command::OpenPorts { .. }
            | Command::Move(_)
            | Command::DropFirst { .. }
            | Command::AvoidAfterFailures { .. }
            | Command::SetFields { .. } => true,
            _ => false,
        }
    }

    /// The release that the command needs, and the field that is the reason. A manager of an older release stops at
    /// this command. Returns `None` for the commands that are older than named fields.
    pub fn requirement(&self) -> Option<Requirement> {
        match self {
            Command::IfMatch { command, .. } | Command::Annotated { command, .. } => command.requirement(),
            Command::CreateService { spec, .. } | Command::ReplaceService { spec, .. } => spec.requirement(),
            // Even an empty patch needs a release that knows the command.
            Command::SetFields { patch, .. } => patch.requirement().or(Some(requirements::SET_FIELDS)),
            Command::Addresses {
                change: AddressChange::MoveVip { .. },
                ..
            } => Some(requirements::MOVE_VIP),
            Command::Addresses { .. } => Some(requirements::LEDGERS),
            Command::Volumes(
                VolumeChange::Examined { .. } | VolumeChange::Release { .. } | VolumeChange::Writers { .. },
            ) => Some(requirements::REPLICA_FILES),
            Command::Volumes(VolumeChange::Inventory { .. }) => Some(requirements::UNNAMED_VOLUMES),
            Command::Meet { survivor, .. } if !survivor.unnamed.is_empty() => Some(requirements::UNNAMED_VOLUMES),
            Command::Volumes(_) | Command::LiftFence(_) | Command::Meet { .. } => Some(requirements::REGISTER),
            Command::RollBackTo(_) => Some(requirements::ROLL_BACK_TO),
            Command::OpenPorts { .. } => Some(requirements::OPEN_PORTS),
            Command::Move(_) | Command::AvoidAfterFailures { .. } => Some(requirements::MOVES),
            Command::DropFirst { command, .. } => command
                .requirement()
                .into_iter()
                .chain([requirements::MOVES])
                .max_by_key(|needed| needed.release),
            Command::EndTasks { .. } => Some(requirements::END_TASKS),
            _ => None,
        }
    }
}

/// Slots by the node that reported their end. Those that are not placed there are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct JobEnds {
    pub completed: Placed,
    pub failed: Placed,
}

/// Deserializes the command inside a wrapper, which may itself be inside at most `MAX_OUTER` other wrappers.
///
/// Without this bound, damaged bytes could nest wrappers until the stack overflows.
fn inner_command<'de, const MAX_OUTER: u8, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    thread_local!(static DEPTH: Cell<u8> = const { Cell::new(0) });
    let depth = DEPTH.get();
    if depth > MAX_OUTER {
        return Err(serde::de::Error::custom("commands are nested too deeply"));
    }

    DEPTH.set(depth + 1);
    let command = T::deserialize(deserializer);
    DEPTH.set(depth);
    command
}

/// How the leader ends a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutEnd {
    /// Every slot runs the new generation.
    Completed,
    /// Too many tasks failed, and the rollout stops where it is.
    Paused,
    /// Too many tasks failed, and the service rolls back. It pauses instead if there is no previous spec.
    RolledBack,
}

/// Body of [`Command::RollBackTo`].
///
/// The leader computes the specification, so that a later release can keep further guards and still replay this log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardedRollback {
    pub service: Name,
    /// The generation that has failed.
    pub generation: u64,
    /// The revision of the service from which `spec` was computed.
    pub seen: u64,
    pub spec: ServiceSpec,
    /// Why the update has failed.
    pub reason: String,
    /// Names each guard that `spec` has beyond the previous specification.
    pub kept: Vec<String>,
}

/// Body of [`Command::Move`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStep {
    pub service: Name,
    /// The new nodes that the leader has chosen for slots. Their moves begin.
    pub to: Placed,
    /// The leaving slots whose old tasks stop now.
    pub begin: SlotSet,
    /// The slots whose successors are no longer awaited. Those that are still leaving are ignored.
    pub end: SlotSet,
}

/// Body of [`Command::InitCluster`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitCluster {
    /// Random id, 32 hex digits.
    pub cluster: String,
    /// The first manager.
    pub node: NewNode,
    /// First settings. They name an IPv6 pool: a random ULA prefix (RFC 4193), /48.
    pub settings: ClusterSettings,
    /// The network `default`.
    pub default_network: NetworkSpec,
    /// As for [`Command::CreateNetwork`].
    pub avoid: Vec<IpNet>,
    /// First secrets.
    pub secrets: BTreeMap<String, Secret>,
}

/// A node that joins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNode {
    pub hostname: String,
    pub role: Role,
    /// Ed25519 public key, 32 bytes.
    pub key: Vec<u8>,
    /// `ip:port` of the managers' RPC, managers only.
    pub rpc: Option<String>,
}

/// Changes to a node's settings. `None` leaves a field unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeUpdate {
    pub availability: Option<Availability>,
    /// Labels to set (`Some`) and to take away (`None`).
    pub labels: BTreeMap<String, Option<String>>,
    /// Most tasks on it; `Some(None)`: no limit.
    pub max_tasks: Option<Option<u32>>,
}

impl From<Availability> for NodeUpdate {
    fn from(availability: Availability) -> NodeUpdate {
        NodeUpdate {
            availability: Some(availability),
            ..NodeUpdate::default()
        }
    }
}

/// Body of a command that no release writes. It has no value, so the command can be neither built nor decoded. The
/// variant stays because postcard numbers variants by their position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retired {}

/// Bytes that never appear in a log line.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({} bytes)", self.0.len())
    }
}

/// A command's result. Further details are in the intent of its revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    Done,
    /// The state already matched.
    Unchanged,
    Node(NodeId),
    Network {
        vni: Vni,
        subnet: Ipv4Net,
        subnet6: Option<Ipv6Net>,
    },
    Service {
        index: u32,
    },
    /// A published port, with its allocated number.
    Published(PortSpec),
    Block(u32),
    /// The number of slots moved.
    Moved(u32),
    /// A manager's id in Raft.
    Raft(u64),
}
