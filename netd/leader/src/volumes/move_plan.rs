//! Checks a move of a volume with both nodes, before any task is stopped for it.
//!
//! A volume moves with its [`Group`]: the tasks that use it, and their other volumes. The API's handlers first
//! examine the [`Source`], then check a target, and only then write the move to the log. Bind mounts are never
//! copied, so a move is refused if it would separate a task from their files.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{
    view::forwards,
    volumes::{self, Group, VolumeChange},
};
use model::{
    ApiError, Code, Intent, Name, NodeId,
    api::{DataSearch, NodeData, VolumeAction, VolumeFacts},
    intent::Availability,
    register::{CopyState, VolumeMove},
    spec::{Mount, MountKind},
    task_data,
};

use super::{
    leader::{Leader, is_docker_volume, search_for},
    plan::is_unbound,
};

/// If no node can take a volume, the error lists at most this many reasons.
const MAX_LISTED_REFUSALS: usize = 5;
const MIB: u64 = 1 << 20;

/// Returns the node from which to move the volume `name`. Fails unless exactly one node has a current copy.
pub async fn find_source(leader: &Leader, name: &str) -> Result<NodeId, ApiError> {
    let intent = leader.intent();
    let has_users = |node: &NodeId| volumes::copy(&intent, name, *node).is_some_and(|copy| !copy.users.is_empty());
    let mut sources = Vec::from_iter(intent.nodes.keys().copied().filter(has_users));
    if sources.is_empty() {
        sources = search_for_sources(leader, &intent, name).await?;
    }

    match sources[..] {
        [] => Err(ApiError::new(
            Code::NotFound,
            format!("no node has a current volume {name}"),
            "netctl volume ls",
        )),
        [node] if is_untrusted_claim(&intent, name, node) => {
            let host = leader.hostname(node);
            Err(ApiError::new(
                Code::Conflict,
                format!("only the confined worker {host} says that it has the volume {name}"),
                format!("if so: netctl volume move {name} NODE --from {host}"),
            ))
        }
        [node] => Ok(node),
        _ => {
            let hosts = Vec::from_iter(sources.iter().map(|node| leader.hostname(*node))).join(", ");
            Err(ApiError::new(
                Code::Ambiguous,
                format!("{hosts} each have a volume {name}"),
                source_hint(name),
            ))
        }
    }
}

/// Asks all nodes for the volume. Returns those that have files in it, or else those that have it empty.
async fn search_for_sources(leader: &Leader, intent: &Intent, name: &str) -> Result<Vec<NodeId>, ApiError> {
    let call = leader.search(&search_for(&[name.to_owned()].into()));
    let mut with_files = Vec::new();
    let mut empty = Vec::new();
    for (node, response) in call.on_each::<NodeData>(intent.nodes.keys().copied().collect()).await {
        let data = response.map_err(|error| {
            let host = leader.hostname(node);
            let message = format!("{host} may have the volume {name}, but does not say: {}", error.message);
            ApiError::new(Code::Conflict, message, source_hint(name))
        })?;

        let state = volumes::copy(intent, name, node).map(|copy| copy.state);
        if matches!(state, Some(CopyState::Incoming | CopyState::Outdated)) {
            continue;
        }
        match data.volume(name) {
            Some(store) if store.empty => empty.push(node),
            Some(_) => with_files.push(node),
            None => {}
        }
    }
    Ok(if with_files.is_empty() { empty } else { with_files })
}

/// Whether the only evidence of a copy is the report of a confined worker, that is, one with read-only access.
fn is_untrusted_claim(intent: &Intent, name: &str, node: NodeId) -> bool {
    intent.is_confined(node)
        && volumes::copy(intent, name, node).is_none_or(|copy| copy.state == CopyState::Unconfirmed)
}

/// Everything that a move takes from its source node.
pub struct Source<'a> {
    leader: &'a Leader,
    /// The volume that the client has named.
    name: &'a str,
    from: NodeId,
    volumes: BTreeMap<String, SourceVolume>,
    /// The host paths that the tasks mount. The target must have them too.
    binds: BTreeSet<String>,
}

struct SourceVolume {
    /// Whether the volume belongs to Docker rather than to process tasks.
    of_docker: bool,
    /// The size, or 0 if there were too many files to count in time. A lack of space then shows during the copy.
    bytes: u64,
    facts: VolumeFacts,
}

impl<'a> Source<'a> {
    /// Asks the node `from` about the volume `name` and all that must move with it.
    pub async fn examine(
        leader: &'a Leader,
        name: &'a str,
        from: NodeId,
        ignore_binds: bool,
    ) -> Result<Source<'a>, ApiError> {
        let intent = leader.intent();
        let host = leader.hostname(from);
        let group = Group::around(&intent, [name.to_owned()].into(), from);
        let binds = if ignore_binds {
            Vec::new()
        } else {
            bind_mounts(&intent, &group)
        };

        let search = DataSearch {
            sizes: true,
            paths: BTreeSet::from_iter(binds.iter().map(|(_, mount)| mount.source.clone())),
            ..search_for(&group.volumes)
        };
        let data = leader.data_on(from, &search).await?;
        for (service, mount) in binds {
            if task_data::is_data_bind(mount) && task_data::has_local_files(&data, &mount.source) {
                let message = format!(
                    "{service} would move with {name}, but may also write to {} on {host}, which netd does not copy",
                    mount.source
                );
                return Err(ApiError::new(Code::Conflict, message, bind_hint(name)));
            }
        }

        let mut to_copy = BTreeMap::new();
        for volume in &group.volumes {
            // Any other volume of the group is skipped if it is absent, or not on the node's disk.
            let is_required = volume == name || volumes::copy(&intent, volume, from).is_some();
            match data.volume(volume).zip(is_docker_volume(&data, volume)?) {
                Some((store, of_docker)) if is_required || !is_unbound(store) => {
                    let (facts, _) = leader
                        .request_action(from, volume, of_docker, VolumeAction::Examine)
                        .await?;
                    let examined = SourceVolume {
                        of_docker,
                        bytes: store.bytes.unwrap_or(0),
                        facts,
                    };
                    to_copy.insert(volume.clone(), examined);
                }
                None if is_required => {
                    let message = format!("{host} has no volume {volume}");
                    return Err(ApiError::new(Code::NotFound, message, "netctl volume ls"));
                }
                _ => {}
            }
        }

        Ok(Source {
            leader,
            name,
            from,
            volumes: to_copy,
            binds: data.paths.keys().cloned().collect(),
        })
    }

    /// Returns a move to the node with the fewest tasks among the live, active nodes that pass all checks.
    pub async fn plan_move_to_any_node(&self) -> Result<VolumeMove, ApiError> {
        let intent = self.leader.intent();
        let facts = self.leader.member.facts();
        let candidates = intent.nodes.iter().filter(|(id, node)| {
            **id != self.from && node.availability == Availability::Active && forwards(&facts, **id)
        });
        let mut targets = Vec::from_iter(candidates.map(|(id, _)| *id));
        targets.sort_by_cached_key(|node| intent.tasks_on(*node).count());

        let mut refusals = Vec::new();
        for node in targets {
            match self.plan_move_to(node).await {
                Ok(planned) => return Ok(planned),
                Err(e) => refusals.push(e),
            }
        }

        refusals.dedup_by(|a, b| a.message == b.message);
        let reasons = String::from_iter(
            refusals
                .iter()
                .take(MAX_LISTED_REFUSALS)
                .map(|e| format!("\n  {}", e.message)),
        );
        let hint = refusals.first().map_or("netctl node ls", |e| &e.hint);
        Err(ApiError::new(
            Code::Conflict,
            format!("no other active node can take the volume {}{reasons}", self.name),
            hint,
        ))
    }

    /// Checks that the node `to` can take the volumes and run their tasks, and returns the move. Changes nothing.
    pub async fn plan_move_to(&self, to: NodeId) -> Result<VolumeMove, ApiError> {
        let leader = self.leader;
        let intent = leader.intent();
        let host = leader.hostname(to);
        let names = BTreeSet::from_iter(self.volumes.keys().cloned());
        leader.dry_run(&self.begin_command(to)).await?;

        let data = leader.data_on(to, &search_for(&(&names | &self.binds))).await?;
        if let Some(path) = self.binds.iter().find(|path| !data.paths.contains_key(*path)) {
            let message = format!("the tasks of {} also mount {path}, which {host} lacks", self.name);
            return Err(ApiError::new(Code::Conflict, message, bind_hint(self.name)));
        }

        let total_bytes = self
            .volumes
            .values()
            .map(|volume| volume.bytes)
            .fold(0, u64::saturating_add);
        for (name, volume) in &self.volumes {
            let target = TargetCopy {
                name,
                host: &host,
                state: volumes::copy(&intent, name, to).map(|copy| copy.state),
            };
            target.check_name_is_free(&data)?;
            let (facts, _) = leader
                .request_action(to, name, volume.of_docker, VolumeAction::Examine)
                .await?;
            target.check_storage(&volume.facts, &facts, total_bytes)?;
        }

        // The move gets its revision when it enters the log.
        Ok(VolumeMove::new(self.from, to, names, 0))
    }

    /// Returns the change of the log that begins the move to the node `to`.
    pub fn begin_command(&self, to: NodeId) -> VolumeChange {
        VolumeChange::BeginMove {
            volume: self.name.to_owned(),
            volumes: self.volumes.keys().cloned().collect(),
            from: self.from,
            to,
        }
    }
}

/// The copy of one volume that a move would create.
struct TargetCopy<'a> {
    name: &'a str,
    host: &'a str,
    /// The state of a copy that the log already lists on the target.
    state: Option<CopyState>,
}

impl TargetCopy<'_> {
    /// Refuses to overwrite files, except those of an interrupted move.
    fn check_name_is_free(&self, data: &NodeData) -> Result<(), ApiError> {
        let TargetCopy { name, host, state } = self;
        if !data.has_files(name) {
            return Ok(());
        }

        let what = match state {
            Some(CopyState::Incoming) => return Ok(()),
            Some(CopyState::Outdated) => "the source of an earlier move",
            _ => "other data",
        };
        let message = format!("{host} has {what} under the name {name}");
        Err(ApiError::new(Code::Conflict, message, self.removal_hint()))
    }

    /// Checks that the target maps user ids like the source, and has room for the whole move.
    fn check_storage(&self, source: &VolumeFacts, target: &VolumeFacts, total_bytes: u64) -> Result<(), ApiError> {
        let TargetCopy { name, host, state } = self;
        if target.remapped_root != source.remapped_root {
            let message = format!(
                "Docker on {host} has another userns-remap, so the files of {name} would have the wrong owners"
            );
            return Err(ApiError::new(Code::Conflict, message, "choose another node"));
        }

        if target.free_bytes < total_bytes {
            let message = format!(
                "{host} has room for {} MiB, and the move needs {} MiB",
                target.free_bytes / MIB,
                total_bytes.div_ceil(MIB)
            );
            let hint = match state {
                Some(CopyState::Incoming) => {
                    format!("an interrupted move has left files there; {}", self.removal_hint())
                }
                _ => "free some room there, or choose another node".to_owned(),
            };
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        Ok(())
    }

    fn removal_hint(&self) -> String {
        let TargetCopy { name, host, .. } = self;
        format!("to delete that: netctl volume rm {name} --node {host}")
    }
}

/// Returns the bind mounts of the group's services, each with its service.
fn bind_mounts<'a>(intent: &'a Intent, group: &'a Group) -> Vec<(&'a Name, &'a Mount)> {
    let mut binds = Vec::new();
    for name in group.slots.keys() {
        let Some(service) = intent.services.get(name) else {
            continue;
        };
        for mount in &service.spec.run().mounts {
            if mount.kind == MountKind::Bind && volumes::is_bind(&mount.source) {
                binds.push((name, mount));
            }
        }
    }
    binds
}

fn source_hint(volume: &str) -> String {
    format!("netctl volume move {volume} NODE --from NODE")
}

fn bind_hint(volume: &str) -> String {
    format!(
        "share that path, or scale the service to 0 and copy it; then: netctl volume move {volume} NODE --ignore-binds"
    )
}
