//! Checks a move of a volume with both nodes, before any task is stopped for it.
//!
//! A volume moves with its [`Group`]: the tasks that use it, and their other volumes. The API's handlers first
//! examine the [`Source`], then check a target, and only then write the move to the log. Bind mounts are never
//! copied, so a move is refused if it would separate a task from their files.

use std::collections::{BTreeMap, BTreeSet};

use cluster::volumes::{self, Group, VolumeChange};
use model::{
    ApiError, Code, Intent, Name, NodeId,
    api::{DataSearch, NodeData, VolumeAction, VolumeFacts},
    intent::Availability,
    register::{CopyState, VolumeMove},
    spec::{Mount, MountKind},
    task_data,
};
use netd_gossip::facts::is_forwarding;
use netd_util::shell::Word;
use tokio::time::Instant;

use super::{
    leader::{Leader, is_docker_volume, search_for},
    plan::is_unbound,
    target_check::{self, Preparation},
};

/// If no node can take a volume, the error lists at most this many reasons.
const MAX_LISTED_REFUSALS: usize = 5;
const MIB: u64 = 1 << 20;

/// Returns the node from which to move the volume `name`. Fails unless exactly one node has a current copy.
pub async fn find_source(leader: &Leader, name: &str) -> Result<NodeId, ApiError> {
    let intent = leader.intent();
    let has_users = |node: &NodeId| volumes::find_copy(&intent, name, *node).is_some_and(|copy| !copy.users.is_empty());
    let mut sources = Vec::from_iter(intent.nodes.keys().copied().filter(has_users));
    if sources.is_empty() {
        sources = search_for_sources(leader, &intent, name).await?;
    }
    choose_source(&intent, name, &sources, |node| leader.hostname(node))
}

/// Returns the only one of `sources`, provided that its claim to the volume can be trusted.
fn choose_source(
    intent: &Intent,
    name: &str,
    sources: &[NodeId],
    hostname: impl Fn(NodeId) -> String,
) -> Result<NodeId, ApiError> {
    match *sources {
        [] => Err(ApiError::new(
            Code::NotFound,
            format!("no node has a current volume {name}"),
            "netctl volume ls",
        )),
        [node] if is_untrusted_claim(intent, name, node) => {
            let host = hostname(node);
            Err(ApiError::new(
                Code::Conflict,
                format!("only the confined worker {host} says that it has the volume {name}"),
                format!("if so: netctl volume move {} NODE --from {}", Word(&name), Word(&host)),
            ))
        }
        [node] => Ok(node),
        _ => {
            let hosts = Vec::from_iter(sources.iter().map(|node| hostname(*node))).join(", ");
            Err(ApiError::new(
                Code::Ambiguous,
                format!("{hosts} each have a volume {name}"),
                source_hint(name),
            ))
        }
    }
}

/// Asks all nodes for the volume, and returns the [`possible_sources`]. Fails if any node does not answer.
async fn search_for_sources(leader: &Leader, intent: &Intent, name: &str) -> Result<Vec<NodeId>, ApiError> {
    let call = leader.search(&search_for(&[name.to_owned()].into()));
    let mut reports = Vec::new();
    for (node, response) in call.on_each::<NodeData>(intent.nodes.keys().copied().collect()).await {
        let data = response.map_err(|error| {
            let host = leader.hostname(node);
            let message = format!("{host} may have the volume {name}, but does not say: {}", error.message);
            ApiError::new(Code::Conflict, message, source_hint(name))
        })?;
        reports.push((node, data));
    }
    Ok(possible_sources(intent, name, reports))
}

/// Returns the nodes that have files in the volume, or else those that have it empty. What a move has left behind, or
/// has not completed, does not count.
fn possible_sources(intent: &Intent, name: &str, reports: Vec<(NodeId, NodeData)>) -> Vec<NodeId> {
    let mut with_files = Vec::new();
    let mut empty = Vec::new();
    for (node, data) in reports {
        let state = volumes::find_copy(intent, name, node).map(|copy| copy.state);
        if matches!(state, Some(CopyState::Incoming | CopyState::Outdated)) {
            continue;
        }
        match data.volume(name) {
            Some(store) if store.empty => empty.push(node),
            Some(_) => with_files.push(node),
            None => {}
        }
    }
    if with_files.is_empty() { empty } else { with_files }
}

/// Whether the only evidence of a copy is the report of a confined worker, that is, one with read-only access.
fn is_untrusted_claim(intent: &Intent, name: &str, node: NodeId) -> bool {
    intent.is_confined(node)
        && volumes::find_copy(intent, name, node).is_none_or(|copy| copy.state == CopyState::Unconfirmed)
}

/// A move that has passed its checks.
pub struct PlannedMove {
    pub entry: VolumeMove,
    /// Set if the target is still fetching images. The move must not begin before this has succeeded.
    pub preparation: Option<Preparation>,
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
        volumes::refuse_held_update(&intent, from, &group)?;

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
            if model::storage::is_data_bind(mount) && task_data::has_local_files(&data, &mount.source) {
                let message = format!(
                    "{service} would move with {name}, but may also write to {} on {host}, which netd does not copy",
                    mount.source
                );
                return Err(ApiError::new(Code::Conflict, message, bind_hint(name)));
            }
        }

        let mut to_copy = BTreeMap::new();
        for volume in &group.volumes {
            // The named volume must move, and so must each one that the log has recorded on this node. Any other
            // volume of the group is skipped if it is absent, or not on the node's disk.
            let is_required = volume == name || volumes::find_copy(&intent, volume, from).is_some();
            let Some((store, of_docker)) = data.volume(volume).zip(is_docker_volume(&data, volume)?) else {
                if is_required {
                    let message = format!("{host} has no volume {volume}");
                    return Err(ApiError::new(Code::NotFound, message, "netctl volume ls"));
                }
                continue;
            };
            if !is_required && is_unbound(store) {
                continue;
            }

            let (facts, _) = leader
                .request_action(from, volume, of_docker, VolumeAction::Examine)
                .await?;
            let bytes = store.bytes.unwrap_or(0);
            to_copy.insert(
                volume.clone(),
                SourceVolume {
                    of_docker,
                    bytes,
                    facts,
                },
            );
        }

        volumes::refuse_gone_files(&intent, from, &(&search.volumes | &search.paths), &data)?;

        Ok(Source {
            leader,
            name,
            from,
            volumes: to_copy,
            binds: data.paths.keys().cloned().collect(),
        })
    }

    /// Returns a move to the node with the fewest tasks among the live, active nodes that pass all checks.
    pub async fn plan_move_to_any_node(&self, deadline: Instant) -> Result<PlannedMove, ApiError> {
        let intent = self.leader.intent();
        let facts = self.leader.member.facts();
        let targets = rank_targets(&intent, self.from, |node| is_forwarding(&facts, node));

        let mut refusals = Vec::new();
        for node in targets {
            match self.plan_move_to(node, deadline).await {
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

    /// Checks that the node `to` can take the volumes and run their tasks, and returns the move.
    ///
    /// The node fetches the tasks' images, for which this waits until the `deadline`. Nothing else changes.
    pub async fn plan_move_to(&self, to: NodeId, deadline: Instant) -> Result<PlannedMove, ApiError> {
        let leader = self.leader;
        let intent = leader.intent();
        let host = leader.hostname(to);
        let names = BTreeSet::from_iter(self.volumes.keys().cloned());
        leader.dry_run(&self.begin_command(to)).await?;

        let sources = &names | &self.binds;
        let data = leader.data_on(to, &search_for(&sources)).await?;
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
                state: volumes::find_copy(&intent, name, to).map(|copy| copy.state),
            };
            target.check_name_is_free(&data)?;
            let (facts, _) = leader
                .request_action(to, name, volume.of_docker, VolumeAction::Examine)
                .await?;
            target.check_storage(&volume.facts, &facts, total_bytes)?;
        }

        Ok(PlannedMove {
            preparation: target_check::prepare_until(leader, names.clone(), self.from, to, deadline).await?,
            // The move gets its revision when it enters the log.
            entry: VolumeMove::new(self.from, to, names, 0),
        })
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

/// Returns the live, active nodes other than `from`, those with the fewest tasks first.
fn rank_targets(intent: &Intent, from: NodeId, is_live: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let candidates = intent
        .nodes
        .iter()
        .filter(|(id, node)| **id != from && node.availability == Availability::Active && is_live(**id));
    let mut targets = Vec::from_iter(candidates.map(|(id, _)| *id));
    targets.sort_by_cached_key(|node| intent.tasks_on(*node).count());
    targets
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
        let hint = format!("choose another node\n{}", self.removal_hint());
        Err(ApiError::new(Code::Conflict, message, hint))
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
        format!(
            "if you no longer need those files: netctl volume rm {} --node {}",
            Word(&name),
            Word(&host)
        )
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
    format!("netctl volume move {} NODE --from NODE", Word(&volume))
}

fn bind_hint(volume: &str) -> String {
    format!(
        "share that path, or scale the service to 0 and copy it; then: netctl volume move {} NODE --ignore-binds",
        Word(&volume)
    )
}

#[cfg(test)]
mod tests {
    use model::{
        api::{CallerRole, DataStore},
        fields::NodeFields,
        intent::Service,
        register::{
            CopyState::{Current, Incoming, Outdated, Unconfirmed},
            VolumeRecord,
        },
    };

    use self::OnNode::{Absent, Empty, Files};
    use super::*;
    use crate::fixtures::{add_workers, intent_with};

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum OnNode {
        Absent,
        Empty,
        Files,
    }

    fn node_data(content: OnNode) -> NodeData {
        let mut data = NodeData::default();
        if content != Absent {
            let store = DataStore {
                empty: content == Empty,
                ..DataStore::default()
            };
            data.volumes.insert("db".into(), store);
        }
        data
    }

    /// Returns two workers. The register lists a copy of `db` on the first, if there is a `state`.
    fn intent_with_copy(state: Option<CopyState>) -> Intent {
        let mut intent = Intent::default();
        add_workers(&mut intent, &[1, 2]);
        if let Some(state) = state {
            let mut record = VolumeRecord::default();
            record.copies.entry(NodeId(1)).or_default().state = state;
            intent.fields.cluster.register.volumes.insert("db".into(), record);
        }
        intent
    }

    fn target(state: Option<CopyState>) -> TargetCopy<'static> {
        TargetCopy {
            name: "db",
            host: "h2",
            state,
        }
    }

    #[test]
    fn files_outrank_an_empty_volume_unless_a_move_has_left_them() {
        for (state, first, second, expected) in [
            (None, Absent, Absent, vec![]),
            (None, Empty, Absent, vec![1]),
            (None, Empty, Files, vec![2]),
            (None, Files, Files, vec![1, 2]),
            (Some(Current), Files, Empty, vec![1]),
            (Some(Outdated), Files, Empty, vec![2]),
            (Some(Incoming), Files, Absent, vec![]),
        ] {
            let reports = vec![(NodeId(1), node_data(first)), (NodeId(2), node_data(second))];
            let sources = possible_sources(&intent_with_copy(state), "db", reports);
            let expected = Vec::from_iter(expected.into_iter().map(NodeId));
            assert_eq!(sources, expected, "{state:?}, {first:?}, {second:?}");
        }
    }

    #[test]
    fn the_source_must_be_unique_and_trusted() {
        for (sources, access, state, expected) in [
            (vec![], CallerRole::Operate, None, Err(Code::NotFound)),
            (vec![1, 2], CallerRole::Operate, None, Err(Code::Ambiguous)),
            (vec![1], CallerRole::Operate, None, Ok(NodeId(1))),
            (vec![1], CallerRole::Read, None, Err(Code::Conflict)),
            (vec![1], CallerRole::Read, Some(Unconfirmed), Err(Code::Conflict)),
            (vec![1], CallerRole::Read, Some(Current), Ok(NodeId(1))),
        ] {
            let mut intent = intent_with_copy(state);
            let mut fields = NodeFields::default();
            fields.access = Some(access);
            intent.fields.nodes.insert(NodeId(1), fields);

            let sources = Vec::from_iter(sources.into_iter().map(NodeId));
            let chosen = choose_source(&intent, "db", &sources, |node| node.to_string());
            assert_eq!(
                chosen.map_err(|e| e.code),
                expected,
                "{sources:?}, {access:?}, {state:?}"
            );
        }
    }

    #[test]
    fn the_least_busy_live_and_active_node_is_tried_first() {
        for (busy, drained, dead, expected) in [
            (1, None, None, vec![2, 3, 4]),
            (2, None, None, vec![3, 4, 2]),
            (2, Some(NodeId(3)), None, vec![4, 2]),
            (2, None, Some(NodeId(4)), vec![3, 2]),
        ] {
            let mut intent = intent_with("web", &Service::default(), &[busy]);
            add_workers(&mut intent, &[1, 2, 3, 4]);
            if let Some(node) = drained {
                intent.nodes.get_mut(&node).unwrap().availability = Availability::Drain;
            }

            let targets = rank_targets(&intent, NodeId(1), |node| Some(node) != dead);
            assert_eq!(targets, Vec::from_iter(expected.into_iter().map(NodeId)));
        }
    }

    #[test]
    fn only_the_files_of_an_interrupted_move_may_be_overwritten() {
        for (state, content, obstacle) in [
            (None, Absent, None),
            (Some(Outdated), Empty, None),
            (Some(Incoming), Files, None),
            (Some(Outdated), Files, Some("the source of an earlier move")),
            (Some(Current), Files, Some("other data")),
            (None, Files, Some("other data")),
        ] {
            let refusal = target(state).check_name_is_free(&node_data(content)).err();
            let expected = obstacle.map(|what| format!("h2 has {what} under the name db"));
            assert_eq!(refusal.map(|e| e.message), expected, "{state:?}, {content:?}");
        }
    }

    #[test]
    fn the_target_needs_enough_room_and_the_same_user_ids() {
        let clear_target = "an interrupted move has left files there; if you no longer need those files: netctl volume rm db --node h2";
        for (state, free_bytes, remapped_root, hint) in [
            (None, MIB, None, None),
            (None, MIB, Some("1000.1000"), Some("choose another node")),
            (
                None,
                MIB - 1,
                None,
                Some("free some room there, or choose another node"),
            ),
            (Some(Incoming), MIB - 1, None, Some(clear_target)),
        ] {
            let facts = VolumeFacts {
                free_bytes,
                remapped_root: remapped_root.map(str::to_owned),
                ..VolumeFacts::default()
            };
            let refusal = target(state).check_storage(&VolumeFacts::default(), &facts, MIB).err();
            assert_eq!(refusal.map(|e| e.hint).as_deref(), hint, "{state:?}, {facts:?}");
        }
    }
}
