//! Asks nodes which volumes they have, and records their responses in the register.
//!
//! The *register* is the Raft log's record of which node has a *copy* of which volume. The API calls
//! [`find_new_volumes`] before it creates or updates a service. The controller calls [`check_copies`] and
//! [`record_uses`] in the background.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use cluster::{
    placement::nodes_within_constraints,
    volumes::{self, FilesToRelease, Use, VolumeChange, is_bind},
};
use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec,
    api::{NodeData, TaskState},
    data_rules::MAX_SLOTS,
    data_sharing::{Relation, SHARE_LABEL, has_share_label},
    intent::Availability,
    register::{CopyState, VolumeCopy},
};
use netd_lifecycle::Daemon;
use netd_util::shell::Word;

use super::{
    leader::{Leader, MAX_SOURCES, search_for},
    plan::{self, CopiesToCheck, Finding, is_unbound},
};

/// How long a node may take to search for a service's volumes. It is short, because a client waits meanwhile.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(4);
/// The number of uses that fit into one command of the log.
const USES_PER_COMMAND: usize = 1000;

/// Searches all nodes for the volumes that `spec` adds to `current`, so that tasks are placed on existing data
/// which the register lacks.
///
/// If the service must stay with its data, this fails wherever a task might start on the wrong data or without it.
pub async fn find_new_volumes(
    daemon: &Arc<Daemon>,
    name: &Name,
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    search_new_volumes(daemon, name, spec, current, Findings::Record).await
}

/// Fails where [`find_new_volumes`] would, but leaves the register as it is.
pub async fn check_new_volumes(
    daemon: &Arc<Daemon>,
    name: &Name,
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    search_new_volumes(daemon, name, spec, current, Findings::Discard).await
}

/// What a search does with the differences between the nodes' disks and the register.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Findings {
    Record,
    Discard,
}

async fn search_new_volumes(
    daemon: &Arc<Daemon>,
    name: &Name,
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
    findings: Findings,
) -> Result<(), ApiError> {
    let leader = Leader::of(daemon)?;
    let intent = leader.intent();
    // Of all runners, only the default one, netd-run, reports its volumes.
    if !volumes::is_tracked(&intent, name, spec) || spec.runner.is_some() {
        return Ok(());
    }

    let known = current
        .map(|current| volume_names(&intent, name, current))
        .unwrap_or_default();
    let added = Vec::from_iter(&volume_names(&intent, name, spec) - &known);
    let is_strict = volumes::stays(&intent, spec);
    if !is_strict && findings == Findings::Discard {
        return Ok(());
    }

    let mounts = (1..=spec.replicas).flat_map(|slot| volumes::slot_mounts(&intent, name, spec, slot));
    let may_share = has_share_label(spec) || Relation::SharesWith.read(spec).contains(name);
    let exclusive = mounts.filter(|mount| mount.writes && !may_share);
    let written = BTreeSet::from_iter(exclusive.map(|mount| mount.source));

    let mut eligible = BTreeSet::from_iter(nodes_within_constraints(&intent, name, spec));
    eligible.retain(|node| accepts_tasks(&intent, *node));

    for names in added.chunks(MAX_SOURCES) {
        let search = VolumeSearch {
            leader: leader.clone(),
            names: names.iter().cloned().collect(),
            written: written.clone(),
            eligible: eligible.clone(),
            is_strict,
            findings,
        };
        // The client's request id is task-local. Spawning keeps these commands from using it.
        netd_support::sync::spawn(search.run())
            .await
            .map_err(|e| ApiError::internal("looking for volumes", e))??;
    }
    Ok(())
}

/// Returns the volumes that the slots of a service mount, without binds.
fn volume_names(intent: &Intent, service: &Name, spec: &ServiceSpec) -> BTreeSet<String> {
    let slots = 1..=spec.replicas.min(MAX_SLOTS);
    let mounts = slots.flat_map(|slot| volumes::slot_mounts(intent, service, spec, slot));
    BTreeSet::from_iter(mounts.map(|mount| mount.source).filter(|source| !is_bind(source)))
}

/// A search of all nodes for some volumes of one service.
struct VolumeSearch {
    leader: Leader,
    names: BTreeSet<String>,
    /// The volumes that the service mounts writable, and may not share with a plain container.
    written: BTreeSet<String>,
    /// The nodes on which its tasks may be placed.
    eligible: BTreeSet<NodeId>,
    /// Whether any doubt about the data refuses the service.
    is_strict: bool,
    findings: Findings,
}

impl VolumeSearch {
    /// Finds the copies that the nodes have. A strict search then fails if a volume is only left as an outdated
    /// copy, or may be on a node that has not answered.
    async fn run(self) -> Result<(), ApiError> {
        let intent = self.leader.intent();
        let call = self.leader.search(&search_for(&self.names)).timeout(SEARCH_TIMEOUT);
        let mut idle_by_node = volumes::idle_copies(&intent);

        let mut unanswered = Vec::new();
        let mut unrecorded = BTreeMap::new();
        for (node, response) in call.on_each::<NodeData>(intent.nodes.keys().copied().collect()).await {
            match response {
                Ok(data) => {
                    let idle = idle_by_node.remove(&node).unwrap_or_default();
                    let usable = self.check_response(&intent, node, &data, &idle)?;
                    let differences = Differences::find(&intent, node, &data, &usable, &idle);
                    if self.findings == Findings::Record {
                        differences.record(&self.leader, &intent, node).await?;
                    } else {
                        unrecorded.insert(node, differences);
                    }
                }
                Err(error) if self.eligible.contains(&node) => {
                    unanswered.push((self.leader.hostname(node), error.message))
                }
                // No task will be placed on this node. Pausing a silent node is how a user gets past the refusal below.
                Err(_) => {}
            }
        }
        if !self.is_strict {
            return Ok(());
        }

        // Read the register again, with the copies that were just found.
        let intent = self.leader.intent();
        for name in &self.names {
            if !unrecorded.values().any(|differences| differences.found.contains(name)) {
                refuse_outdated(&intent, name, &remaining_copies(&intent, name, &unrecorded))?;
            }
        }
        match self
            .names
            .iter()
            .find(|name| !is_location_known(&remaining_copies(&intent, name, &unrecorded)))
        {
            Some(volume) => refuse_unanswered(volume, &unanswered),
            None => Ok(()),
        }
    }

    /// Judges one node's `data`, and returns the volumes that may be recorded there. `idle` names the node's copies that
    /// no service uses.
    fn check_response(
        &self,
        intent: &Intent,
        node: NodeId,
        data: &NodeData,
        idle: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>, ApiError> {
        if self.is_strict {
            // An idle copy may be deleted. It is just recorded as missing.
            refuse_deleted(intent, node, data, &(&self.names - idle))?;
        }

        // A recorded copy attracts tasks, so leave out those that a container outside netd writes to.
        let mut usable = self.names.clone();
        for volume in &self.written {
            let Some(container) = find_foreign_writer(data, volume) else {
                continue;
            };
            if self.is_strict && self.eligible.contains(&node) {
                let message = format!(
                    "the container {container:.200} on {}, which netd does not run, writes to the volume {volume}",
                    self.leader.hostname(node)
                );
                return Err(ApiError::new(
                    Code::Conflict,
                    message,
                    format!("stop it first; or, if both may write there, add the label {SHARE_LABEL}=true"),
                ));
            }
            usable.remove(volume);
        }
        Ok(usable)
    }
}

fn accepts_tasks(intent: &Intent, node: NodeId) -> bool {
    intent
        .nodes
        .get(&node)
        .is_some_and(|node| node.availability == Availability::Active && node.max_tasks != Some(0))
}

/// Returns the register's copies of `volume`, less those that are missing by the `unrecorded` differences.
fn remaining_copies<'a>(
    intent: &'a Intent,
    volume: &str,
    unrecorded: &BTreeMap<NodeId, Differences>,
) -> BTreeMap<NodeId, &'a VolumeCopy> {
    let record = intent.register().volumes.get(volume);
    let copies = record.into_iter().flat_map(|record| &record.copies);
    copies
        .map(|(node, copy)| (*node, copy))
        .filter(|(node, _)| {
            unrecorded
                .get(node)
                .is_none_or(|differences| !differences.missing.contains(volume))
        })
        .collect()
}

/// Whether a slot uses one of a volume's `copies`, or one of them is tied to no node.
fn is_location_known(copies: &BTreeMap<NodeId, &VolumeCopy>) -> bool {
    copies
        .values()
        .any(|copy| !copy.users.is_empty() || copy.state == CopyState::Unbound)
}

/// Fails if any host has not said whether it has `volume`. `unanswered` has each one's name, and the reason.
///
/// The register cannot vouch for such a host: it lacks the volumes that Compose, Swarm or `docker run` have made there.
fn refuse_unanswered(volume: &str, unanswered: &[(String, String)]) -> Result<(), ApiError> {
    let Some((host, why)) = unanswered.first() else {
        return Ok(());
    };

    let arguments = Vec::from_iter(unanswered.iter().map(|(host, _)| Word(host).to_string())).join(" ");
    // A node that stayed paused would not get its waiting replicas back when it returns.
    let hint = format!(
        "if the volume is new: `netctl node pause {arguments}`, the same command again, and `netctl node activate {arguments}`; \
         if its files may be there, wait until all nodes answer"
    );
    let message = format!("{host} may have the volume {volume}, but does not say: {why}");
    Err(ApiError::new(Code::Conflict, message, hint))
}

/// Fails if `node` lacks one of `names` in which a slot has its data.
///
/// `docker volume prune` deletes the volume of a service that is scaled to 0. That service must not silently
/// start with an empty one.
fn refuse_deleted(intent: &Intent, node: NodeId, data: &NodeData, names: &BTreeSet<String>) -> Result<(), ApiError> {
    for name in names.iter().filter(|name| data.volume(name).is_none()) {
        if let Some(copy) = volumes::find_copy(intent, name, node).filter(|copy| !copy.users.is_empty()) {
            let host = volumes::hostname(intent, node, copy);
            let hint = format!(
                "put its files back, or go on without it: netctl volume rm {} --node {} --forget",
                Word(&name),
                Word(&host)
            );
            return Err(ApiError::new(
                Code::Conflict,
                format!("the volume {name} on {host} has been deleted"),
                hint,
            ));
        }
    }
    Ok(())
}

/// Fails if a volume has no current copy, but an outdated one that a move has left behind.
fn refuse_outdated(intent: &Intent, name: &str, copies: &BTreeMap<NodeId, &VolumeCopy>) -> Result<(), ApiError> {
    if copies.values().any(|copy| copy.state == CopyState::Current) {
        return Ok(());
    }
    let outdated = Vec::from_iter(copies.iter().filter(|(_, copy)| copy.state == CopyState::Outdated));
    let hosts = Vec::from_iter(
        outdated
            .iter()
            .map(|(node, copy)| volumes::hostname(intent, **node, copy)),
    );
    let Some(host) = hosts.first() else {
        return Ok(());
    };

    let is_on_member = outdated.iter().any(|(node, _)| intent.nodes.contains_key(node));
    let hint = if is_on_member && hosts.len() > 1 {
        format!(
            "find the newest of these copies, then: netctl volume use {} NODE",
            Word(&name)
        )
    } else if is_on_member {
        format!(
            "to run on it, or before you delete it: netctl volume use {} {}",
            Word(&name),
            Word(&host)
        )
    } else {
        format!(
            "that node has left the cluster; once the files are in that volume on any node: netctl volume use {name} NODE\n\
             if they are lost for good: netctl volume rm {name} --node {host} --forget",
            name = Word(&name),
            host = Word(&host)
        )
    };
    Err(ApiError::new(
        Code::Conflict,
        format!(
            "of the volume {name}, only the source of an earlier move is left, on {}",
            hosts.join(", ")
        ),
        hint,
    ))
}

/// Returns the name of a running container that belongs to no service and writes to the local `volume`.
fn find_foreign_writer<'a>(data: &'a NodeData, volume: &str) -> Option<&'a str> {
    let store = data.volume(volume).filter(|store| !is_unbound(store))?;
    store
        .users
        .iter()
        .filter(|user| user.service.is_none() && user.running)
        .find(|user| user.writes && !user.nested)
        .map(|user| user.name.as_str())
}

/// Asks `node` whether it has these `copies`, and corrects the register.
pub(super) async fn check_copies(
    leader: &Leader,
    intent: &Intent,
    node: NodeId,
    copies: &CopiesToCheck,
) -> Result<(), ApiError> {
    for names in Vec::from_iter(&copies.idle | &copies.orphaned).chunks(MAX_SOURCES) {
        let names = BTreeSet::from_iter(names.iter().cloned());
        let data = leader.data_on(node, &search_for(&names)).await?;
        Differences::find(intent, node, &data, &names, &copies.idle)
            .record(leader, intent, node)
            .await?;
    }
    Ok(())
}

/// Records the volumes into which a user may have copied `files`.
///
/// Their release would otherwise start a replica on another node's copy. It must also work while a node is dead, so a
/// node that does not answer is skipped.
pub async fn find_copies_of_files(leader: &Leader, files: &FilesToRelease<'_>) -> Result<(), ApiError> {
    let intent = leader.intent();
    let by_node = files.list_possible_copies(&intent);

    let names = BTreeSet::from_iter(by_node.values().flatten().take(MAX_SOURCES).cloned());
    let call = leader.search(&search_for(&names)).timeout(SEARCH_TIMEOUT);
    for (node, response) in call.on_each::<NodeData>(by_node.keys().copied().collect()).await {
        if let (Ok(data), Some(names)) = (response, by_node.get(&node)) {
            let differences = Differences::find(&intent, node, &data, names, &BTreeSet::new());
            differences.record(leader, &intent, node).await?;
        }
    }
    Ok(())
}

/// The volumes that are new on a node, its idle copies that are gone, and the news about the writers of its copies.
struct Differences {
    found: BTreeSet<String>,
    missing: BTreeSet<String>,
    writers: Option<VolumeChange>,
}

impl Differences {
    fn find(intent: &Intent, node: NodeId, data: &NodeData, names: &BTreeSet<String>, idle: &BTreeSet<String>) -> Self {
        let mut found = BTreeSet::new();
        let mut missing = BTreeSet::new();
        for name in names {
            let recorded = volumes::find_copy(intent, name, node).map(|copy| copy.state);
            match plan::compare_copy(name, recorded, idle.contains(name), data) {
                Some(Finding::Found) => found.insert(name.clone()),
                Some(Finding::Missing) => missing.insert(name.clone()),
                None => continue,
            };
        }
        Differences {
            found,
            missing,
            writers: plan::compare_writers(intent, node, names, data),
        }
    }

    /// Corrects the register.
    ///
    /// `intent` must have been read before the node was asked. The log then keeps a copy whose record has changed in
    /// the meantime.
    async fn record(self, leader: &Leader, intent: &Intent, node: NodeId) -> Result<(), ApiError> {
        let Differences {
            found,
            missing,
            writers,
        } = self;
        if !found.is_empty() {
            leader.record(VolumeChange::Found { node, volumes: found }).await?;
        }
        if let Some(change) = writers {
            leader.record(change).await?;
        }
        if !missing.is_empty() {
            let change = VolumeChange::Missing {
                node,
                volumes: missing,
                seen: intent.revision,
            };
            leader.record(change).await?;
        }
        Ok(())
    }
}

/// Records that `started` tasks use their volumes on `node`, once the node has created those volumes.
pub(super) async fn record_uses(leader: &Leader, node: NodeId, started: &[(Use, TaskState)]) -> Result<(), ApiError> {
    let intent = leader.intent();
    for batch in started.chunks(USES_PER_COMMAND) {
        let to_confirm = batch.iter().filter(|(used, _)| needs_confirmation(&intent, used));
        let names = BTreeSet::from_iter(to_confirm.map(|(used, _)| used.volume.clone()));
        let data = if names.is_empty() {
            NodeData::default()
        } else {
            leader.data_on(node, &search_for(&names)).await?
        };

        let mut uses = Vec::new();
        for (used, state) in batch {
            if !needs_confirmation(&intent, used) || plan::confirms_use(data.volume(&used.volume), *state) {
                uses.push(used.clone());
            }
        }
        let unbound = names
            .into_iter()
            .filter(|name| data.volume(name).is_some_and(is_unbound))
            .collect();
        if !uses.is_empty() {
            leader.record(VolumeChange::Used { node, uses, unbound }).await?;
        }
    }
    Ok(())
}

/// Whether the node is asked before a use is recorded. That applies to the volumes of netd-run, the only runner
/// that reports them, and not to binds.
fn needs_confirmation(intent: &Intent, used: &Use) -> bool {
    !is_bind(&used.volume)
        && intent
            .services
            .get(&used.service)
            .is_some_and(|service| service.spec.runner.is_none())
}
