//! The replicated state machine, identical on every manager after the same entries.
//!
//! Only [`State::apply`] changes it, as a pure function of state and entry. Time and random values arrive in the entry.
//! A refused command changes nothing but the record of its request.
//!
//! # Terms
//!
//! - The *intent* is the non-secret part of the state, which every node receives.
//! - `index` is always the log index of the entry being applied. If the entry changes the intent, its index becomes
//!   the intent's *revision*.
//! - *Log time* is the timestamp that the leader puts into each entry.
//! - A *slot* is the numbered place of one of a service's tasks.
//!
//! # Layout
//!
//! `command` defines the entries, and `State::execute` dispatches them. Most other modules add the methods for one
//! kind of object to [`State`]: `nodes`, `roles`, `networks`, `services`, `ports`, `rollouts`, `jobs`, `files` and
//! `volumes`. The `*_check` modules validate services, `update_placements` assigns slots to nodes, `requests` makes
//! retries idempotent, and `snapshot` encodes it all.

mod annotations;
mod avoided_nodes;
mod begun_moves;
mod command;
mod conf_change;
mod egress;
mod ended_slots;
pub mod etag;
pub mod extended_syntax;
mod fences;
mod field_check;
mod fields;
mod files;
mod further_subnets;
mod graceful_move;
mod host_access;
mod jobs;
mod ledgers;
pub(crate) mod moved_addresses;
mod networks;
mod new_ports;
mod node_update;
mod nodes;
pub mod own_ports;
mod placement_check;
mod port_ranges;
mod ports;
mod preview;
mod privileged_tasks;
mod refusal;
mod replace_lost_node;
mod replica_files;
mod request_notes;
mod requests;
mod resource;
mod roles;
mod rollouts;
mod room;
mod run_check;
mod scale_down;
mod secrets;
mod services;
mod settings;
mod sizes;
mod snapshot;
mod stamps;
mod survivors;
mod task;
#[cfg(test)]
mod tests;
mod traffic;
mod unnamed_volumes;
mod update_placements;
mod volume_choice;
mod volume_moves;
mod volumes;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::Arc,
};

use model::{
    Intent, Name, NodeId, PortSpec, Release, Vni,
    intent::{Availability, BLOCK},
};
use netd_util::fault_injection::{self, Mutant};
use serde::{Deserialize, Serialize};

use crate::{files::Files, ipam::Pool, placement::NodeLoad};

pub use crate::stored::codec::{CodecError, MAX_COMMAND, SnapshotError};
pub use annotations::has_room_for;
pub use command::{
    Applied, Command, Envelope, GuardedRollback, InitCluster, JobEnds, MoveStep, NewNode, NodeUpdate, Retired,
    RolloutEnd, Secret,
};
pub use conf_change::{ConfChange, ConfStep, FOUNDER};
pub use egress::{check_gateway_removal, missing_gateway};
pub use files::check_file;
pub use further_subnets::check_subnet_count;
pub use host_access::check_host_access;
pub use preview::{Preview, Proposal};
pub(crate) use refusal::listed;
pub use refusal::{Cause, CommandRefusal};
pub use request_notes::Note;
pub use requests::{MAX_REMEMBERED, MIN_REMEMBERED, REMEMBERED_MS, RequestOutcome};
use resource::Resource;
pub use roles::MAX_MANAGERS;
pub use rollouts::changed_meanwhile;
pub use run_check::check_run;
pub use secrets::{TOKEN_MANAGER, TOKEN_WORKER};
pub use settings::{check as check_settings, check_pools};
pub use sizes::check_sizes;
pub use stamps::wall_clock;
pub use survivors::Restart;
pub use update_placements::GLOBAL_SURGE_BASE;

/// Highest index of a published port's mark, `0x6e000000 + index` (docs/design/contracts.md, "IPVS numbers"). Higher
/// marks below 0x6f000000 belong to VIPs, by their offset in the network (`VIP_MARKS` in `mesh`).
const MARK_MAX: u32 = 0x007f_ffff;
/// Highest index of a service.
const SERVICE_MAX: u32 = u32::MAX - 1;

/// The result of all applied entries.
///
/// Snapshots encode the fields by position, in a layout that cannot grow. Later fields are skipped there, and are
/// either stored as *extensions* (see `snapshot`) or derived again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The non-secret part. Shared with readers, and copied on write.
    #[serde(with = "arc_content")]
    intent: Arc<Intent>,
    /// Index of the last entry, even if it changed nothing.
    applied: u64,
    /// Log time, ms.
    now_ms: u64,
    /// Set by `InitCluster`.
    pools: Option<Pools>,
    /// Visible only to managers.
    secrets: BTreeMap<String, Secret>,
    /// Index of the last entry that changed the secrets.
    secrets_at: u64,
    /// Index of the entry that removed a node last.
    removed_at: u64,
    next_node: u64,
    /// Raft ids differ from node ids, because a manager that lost its disk must not vote twice under one id.
    next_raft: u64,
    /// Raft's voters and learners. `raft_leaving` holds those that still vote while being removed.
    raft_members: BTreeSet<u64>,
    raft_leaving: BTreeSet<u64>,
    /// Raft ids that were removed from Raft while their node stayed a manager. They may have voted.
    raft_spent: BTreeSet<u64>,
    vnis: Pool,
    /// The indices that identify services in the data path.
    indices: Pool,
    /// The firewall marks of published ports.
    marks: Pool,
    /// The pool of automatic published ports.
    autos: Pool,
    /// Ports of that pool that hosts use, as last seen.
    busy: BTreeSet<u16>,
    /// Offsets of VIPs and numbers of blocks, for each network without a ledger.
    nets: BTreeMap<Vni, NetPools>,
    /// The nodes that each service avoids, with the expiry in ms of log time.
    avoided: BTreeMap<Name, BTreeMap<NodeId, u64>>,
    requests: requests::Requests,
    /// Whether the log has held a command that extends its original layout. Only an extension of the snapshot reads it.
    #[serde(skip)]
    newer_commands: bool,
    /// The newest format that a command in the log has needed. Only the snapshot's extension `fields` reads it.
    #[serde(skip)]
    fields_release: Option<Release>,
    /// The secrets and configs of users. An extension of the snapshot.
    #[serde(skip)]
    files: Files,
    /// Wall clock minus log time, in ms, modulo 2^64. An extension of the snapshot.
    #[serde(skip)]
    clock_offset: Option<u64>,
    /// Each node's total load. Derived from the placements.
    #[serde(skip)]
    loads: BTreeMap<NodeId, NodeLoad>,
    /// Derived from the record of the replicas' files.
    #[serde(skip)]
    files_by_node: replica_files::NodeIndex,
    /// The holders of single published ports. Derived from the services.
    #[serde(skip)]
    ports: ports::PortHolders,
    /// The published ranges of each service that has any. Derived from the services.
    #[serde(skip)]
    port_ranges: BTreeMap<Name, Vec<model::PortRange>>,
}

/// Round-robin cursors into the cluster's subnet pools.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Pools {
    next_v4: u32,
    next_v6: u32,
}

/// A network's pools of VIPs and blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NetPools {
    vips: Pool,
    blocks: Pool,
}

impl NetPools {
    fn new(network: &model::intent::Network) -> NetPools {
        NetPools {
            vips: Pool::new(1..network.vip_pool().max(BLOCK)),
            blocks: Pool::new(network.block_numbers()),
        }
    }
}

impl Default for State {
    fn default() -> Self {
        State {
            intent: Arc::default(),
            applied: 0,
            now_ms: 0,
            pools: None,
            secrets: BTreeMap::new(),
            secrets_at: 0,
            removed_at: 0,
            next_node: 1,
            next_raft: 1,
            raft_members: BTreeSet::new(),
            raft_leaving: BTreeSet::new(),
            raft_spent: BTreeSet::new(),
            vnis: Pool::new(Vni::FIRST..Vni::MAX + 1).claimable_from(1),
            indices: Pool::new(1..SERVICE_MAX),
            marks: Pool::new(1..MARK_MAX),
            autos: Pool::new(u32::from(*PortSpec::AUTO.start())..u32::from(*PortSpec::AUTO.end()) + 1),
            busy: BTreeSet::new(),
            nets: BTreeMap::new(),
            avoided: BTreeMap::new(),
            requests: requests::Requests::default(),
            newer_commands: false,
            fields_release: None,
            files: Files::default(),
            clock_offset: None,
            loads: BTreeMap::new(),
            files_by_node: replica_files::NodeIndex::default(),
            ports: BTreeMap::new(),
            port_ranges: BTreeMap::new(),
        }
    }
}

impl State {
    /// Applies the entry at `index`. Returns the revision that contains the change, and its result. A repeated request
    /// changes nothing and gets its first answer.
    pub fn apply(&mut self, index: u64, envelope: &Envelope) -> RequestOutcome {
        self.applied = index;
        self.now_ms = if fault_injection::on(Mutant::TimeGoesBack) {
            envelope.time_ms
        } else {
            self.now_ms.max(envelope.time_ms)
        };
        if let Some(outcome) = self.requests.get(envelope.request) {
            return outcome.clone();
        }

        let outcome = self.run_and_stamp(index, &envelope.command).map(|applied| {
            // A command without effect gets no new revision, so no node is notified.
            (self.intent.revision, applied)
        });

        self.requests.put(self.now_ms, envelope.request, outcome.clone());
        if let Some(note) = self.note_for(&envelope.command, outcome.is_ok()) {
            self.requests.notes.insert(envelope.request, note);
        }
        outcome
    }

    /// The outcome of a recent request.
    pub fn remembered(&self, request: u128) -> Option<(RequestOutcome, Option<Note>)> {
        Some((self.requests.get(request)?, self.requests.notes.get(&request).cloned()))
    }

    /// The ids of recent requests within a range.
    pub fn remembered_in(&self, ids: RangeInclusive<u128>) -> impl Iterator<Item = u128> {
        self.requests.within(ids)
    }

    /// Advances past an entry without a command: a leader's first entry, or a membership change.
    pub fn skip_entry(&mut self, index: u64) {
        self.applied = index;
        if fault_injection::on(Mutant::FreeVip) {
            self.nets.values_mut().for_each(|pools| pools.vips.forget_first());
        }
    }

    /// Runs one command. Wrappers such as [`Command::IfMatch`] call this again for their inner command.
    fn execute(&mut self, index: u64, command: &Command) -> Result<Applied, CommandRefusal> {
        // Even a refused command stays in the log, so snapshots count it too.
        self.newer_commands |= command.extends_original_layout();
        let release = command.requirement().map(|needed| needed.release);
        self.fields_release = self.fields_release.max(release);

        match command {
            Command::InitCluster(init) => self.init_cluster(index, init),
            _ if self.pools.is_none() => Err(no_cluster()),
            Command::AddNode(node) => self.add_node(index, node, Availability::Active),
            Command::RemoveNode { node } => {
                self.with_avoidance_review(index, *node, |state| state.remove_node(index, *node))
            }
            Command::SetNodeDown { node, down } => {
                self.with_avoidance_review(index, *node, |state| state.set_down(index, *node, *down))
            }
            Command::Retired4(never) | Command::Retired11(never) => match *never {},
            Command::UpdateNode { node, update } => {
                self.with_avoidance_review(index, *node, |state| state.update_node(index, *node, update))
            }
            Command::SetMachine { node, machine } => self.set_machine(index, *node, machine),
            Command::Rebalance { service, budget } => self.rebalance(index, service, *budget),
            Command::CreateNetwork { name, spec, avoid } => self.create_network(index, name, spec, avoid),
            Command::RemoveNetwork { name } => self.remove_network(index, name),
            Command::CreateService { name, spec } => self.create_service(index, name, spec),
            Command::Scale { name, replicas } => self.scale(index, name, *replicas),
            Command::ReplaceService { name, spec, seen } => self.replace_service(index, name, spec, *seen),
            Command::Rollback { name } => self.rollback(index, name),
            Command::Advance {
                service,
                generation,
                slots,
                surge,
            } => self.advance_rollout(index, service, *generation, slots, surge),
            Command::EndRollout {
                service,
                generation,
                end,
                message,
            } => self.end_rollout(index, service, *generation, *end, message),
            Command::RollBackTo(rollback) => self.roll_back_to(index, rollback),
            Command::Release { service, node, slots } => self.release_leaving_slots(index, service, *node, slots),
            Command::RemoveService { name } => self.remove_service(index, name),
            Command::Publish { service, port } => self.publish(index, service, *port),
            Command::SeePorts(ports) => self.record_busy_ports(ports),
            Command::Unpublish { service, port } => self.unpublish(index, service, *port),
            Command::AssignBlock { node, vni } => self.assign_block(index, *node, *vni),
            Command::ReleaseBlocks { node, vni, blocks } => self.release_blocks(index, *node, *vni, blocks),
            Command::Addresses { vni, change } => self.change_addresses(index, *vni, change),
            Command::SetSecrets(secrets) => self.set_secrets(index, secrets),
            Command::SetRole { node, role, rpc } => self.set_role(index, *node, *role, rpc.as_deref()),
            Command::RenewRaft { node, old } => self.renew_raft(index, *node, *old),
            Command::Join {
                node,
                secret,
                availability,
            } => self.join(index, node, secret, *availability),
            Command::ReplaceSecrets { seen, secrets, trust } => self.replace_secrets(index, *seen, secrets, trust),
            Command::IfMatch { tags, command } => {
                self.check_tag(tags, command)?;
                self.execute(index, command)
            }
            Command::Annotated {
                labels,
                annotations,
                command,
            } => self.annotate(index, labels, annotations, command),
            Command::Avoid { service, node, slots } => self.avoid_node(index, service, *node, slots),
            Command::UpdateSettings(changes) => self.update_settings(index, changes),
            Command::CreateFile { kind, name, spec } => self.create_file(index, *kind, name, spec),
            Command::LabelFile { kind, name, labels } => self.label_file(index, *kind, name, labels),
            Command::RemoveFile { kind, name } => self.remove_file(index, *kind, name),
            Command::EndJobTasks {
                service,
                generation,
                ends,
            } => self.end_job_tasks(index, service, *generation, ends),
            Command::EndTasks {
                service,
                generation,
                ends,
            } => self.end_tasks(index, service, *generation, ends),
            Command::SetFields { patch, command } => self.set_fields(index, patch, command.as_deref()),
            Command::Volumes(change) => self.change_volumes(index, change),
            Command::LiftFence(fence) => Ok(self.lift_fence(index, fence)),
            Command::OpenPorts { service, revision } => Ok(self.open_ports(index, service, *revision)),
            Command::DropFirst { slots, command } => self.drop_first(index, slots, command),
            Command::Move(step) => self.step_moves(index, step),
            Command::AvoidAfterFailures {
                service,
                node,
                slot,
                attempts,
            } => self.avoid_after_failures(index, service, *node, *slot, *attempts),
            Command::Meet { node, survivor } => self.merge_survivor_report(index, *node, survivor),
        }
    }

    fn resources(&self) -> [&dyn Resource; 1] {
        [&self.files]
    }

    fn resources_mut(&mut self) -> [&mut dyn Resource; 1] {
        [&mut self.files]
    }

    /// The non-secret part of the state. Cheap.
    pub fn intent(&self) -> Arc<Intent> {
        Arc::clone(&self.intent)
    }

    /// A node's total load.
    pub fn load(&self, node: NodeId) -> NodeLoad {
        self.loads.get(&node).copied().unwrap_or_default()
    }

    /// Index of the last entry applied.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Log time, ms. A new leader goes on from here.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Whether `InitCluster` was applied.
    pub fn is_initialised(&self) -> bool {
        self.pools.is_some()
    }

    /// Makes `index` the intent's revision, for a change outside the intent that nodes must still learn of.
    fn bump_revision(&mut self, index: u64) {
        self.intent_mut(index);
    }

    /// Returns the intent for writing, and makes `index` its revision. A new revision is sent to every node, so call
    /// this only when something changes.
    fn intent_mut(&mut self, index: u64) -> &mut Intent {
        let intent = Arc::make_mut(&mut self.intent);
        intent.revision = index;
        intent
    }
}

fn no_cluster() -> CommandRefusal {
    CommandRefusal::new(model::Code::NoCluster, "there is no cluster yet", "netctl cluster init")
}

/// Serialises an `Arc` as its content. serde's own feature for that would apply to every crate.
mod arc_content {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<T: Serialize, S: Serializer>(value: &Arc<T>, serializer: S) -> Result<S::Ok, S::Error> {
        T::serialize(value, serializer)
    }

    pub(super) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Arc<T>, D::Error> {
        T::deserialize(deserializer).map(Arc::new)
    }
}
