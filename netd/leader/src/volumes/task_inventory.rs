//! Records the data of tasks that their specification does not show: their unnamed volumes, and whether their
//! binds are on the node's own disk.
//!
//! An *unnamed volume* comes from an image's `VOLUME` or from a mount without a source, and is normally deleted
//! with its task. To *keep* it, the node's netd-run spares it, and the log lists it as a volume of the task's
//! slot. The leader does that under the policy `stay`, and before a move or a drain stops a task.

use std::collections::{BTreeMap, BTreeSet};

use cluster::volumes::{self, UnnamedUse, Use, VolumeChange, is_bind, is_surge};
use model::{
    ApiError, Code, EndpointId, Intent, Name, NodeId, ServiceSpec,
    api::{KeptVolumes, NodeData, RunnerRequest},
    data_rules::MAX_SLOTS,
    intent::Service,
    register::Users,
    spec::VolumePolicy,
    task_data,
};

use super::{
    leader::{Leader, NODE_TIMEOUT, search_for},
    plan::is_unbound,
};

/// The number of tasks whose data fits into one search and one command of the log.
const BATCH_SIZE: usize = 100;
/// The pattern of a search that matches every volume.
pub(super) const ALL_VOLUMES: &str = "*";

/// What a node is asked about one of its tasks.
#[derive(Clone)]
pub(super) struct TaskQuery {
    service: Name,
    slot: u32,
    /// Whether the node is to keep and report the task's unnamed volumes.
    keeps_unnamed: bool,
    /// The host paths that the node is to examine.
    binds: Vec<String>,
}

impl TaskQuery {
    /// Builds the query for all that `stay` covers, even if that policy is not in effect yet. Returns `None` if
    /// the task has no such data.
    ///
    /// `is_own_policy` says that the service sets the policy itself. A job's unnamed volumes are kept only then.
    pub(super) fn for_all_data(
        intent: &Intent,
        name: &Name,
        service: &Service,
        slot: u32,
        is_own_policy: bool,
    ) -> Option<TaskQuery> {
        let mut spec = service.template(slot).0.clone();
        spec.volumes = Some(VolumePolicy::Stay);
        spec.stay_all = true;
        // Only netd-run answers, and an additional task of a start-first update has no data of its own.
        if spec.runner.is_some() || is_surge(service, slot) {
            return None;
        }

        let mut binds = Vec::new();
        if volumes::is_tracked(intent, name, &spec) {
            let sources = volumes::slot_mounts(intent, name, &spec, slot)
                .into_iter()
                .map(|mount| mount.source);
            binds.extend(sources.filter(|source| is_bind(source)));
        }
        let keeps_unnamed = volumes::can_keep_unnamed(&spec) && (spec.job.is_none() || is_own_policy);
        if !keeps_unnamed && binds.is_empty() {
            return None;
        }
        Some(TaskQuery {
            service: name.clone(),
            slot,
            keeps_unnamed,
            binds,
        })
    }

    fn id(&self) -> EndpointId {
        EndpointId::task(&self.service, self.slot)
    }
}

/// Makes `node` keep the unnamed volumes of these tasks, and records them and the tasks' binds in the log.
pub(super) async fn record_task_data(leader: &Leader, node: NodeId, tasks: &[TaskQuery]) -> Result<(), ApiError> {
    for tasks in tasks.chunks(BATCH_SIZE) {
        let unnamed = keep_unnamed(leader, node, tasks).await?;
        let paths = tasks.iter().flat_map(|task| task.binds.iter().cloned());
        let sources = BTreeSet::from_iter(unnamed.iter().map(|found| found.volume.clone()).chain(paths));
        if sources.is_empty() {
            continue;
        }

        let data = leader.data_on(node, &search_for(&sources)).await?;
        let unbound = sources
            .into_iter()
            .filter(|source| is_independent_of_node(&data, source))
            .collect();
        let binds = existing_binds(tasks, &data);

        tracing::debug!(%node, ?unnamed, ?binds, ?unbound, "recording the data of tasks");
        let change = VolumeChange::Inventory {
            node,
            unnamed,
            binds,
            unbound,
        };
        leader.record(change).await?;

        // Unlike a server's files, a socket, pipe or device is nothing that a second writer could destroy.
        let without_files = data
            .paths
            .iter()
            .filter(|(_, store)| store.external && store.empty && store.directory.is_none());
        let writers = BTreeMap::from_iter(without_files.map(|(path, _)| (path.clone(), Some(Vec::new()))));
        if !writers.is_empty() {
            leader.record(VolumeChange::Writers { node, writers }).await?;
        }
    }
    Ok(())
}

/// Whether a host path or volume is not on the node's own disk, so that it ties no task to that node.
fn is_independent_of_node(data: &NodeData, source: &str) -> bool {
    match data.paths.get(source) {
        Some(store) => store.external,
        None => data.volume(source).is_some_and(is_unbound),
    }
}

/// Lists the binds of `tasks` whose paths the node has found.
fn existing_binds(tasks: &[TaskQuery], data: &NodeData) -> Vec<Use> {
    let mut binds = Vec::new();
    for task in tasks {
        let existing = task.binds.iter().filter(|path| data.paths.contains_key(*path));
        binds.extend(existing.map(|path| Use {
            service: task.service.clone(),
            slot: task.slot,
            volume: path.clone(),
            writes: true,
        }));
    }
    binds
}

/// Tells the node's netd-run to keep the unnamed volumes of `tasks`, and returns those volumes.
async fn keep_unnamed(leader: &Leader, node: NodeId, tasks: &[TaskQuery]) -> Result<Vec<UnnamedUse>, ApiError> {
    let asked = tasks.iter().filter(|task| task.keeps_unnamed);
    let asked = BTreeMap::from_iter(asked.map(|task| (task.id(), task)));
    if asked.is_empty() {
        return Ok(Vec::new());
    }

    let request = RunnerRequest::KeepUnnamedVolumes {
        tasks: asked.keys().cloned().collect(),
    };
    let (mut kept, _): (KeptVolumes, _) = leader
        .ask_runner(node, "/v1/volumes/keep", &request, NODE_TIMEOUT)
        .await?;

    // Ignore what the node reports about tasks that it was not asked about.
    let mut found = Vec::new();
    for (id, task) in asked {
        let task_volumes = kept.remove(&id).unwrap_or_default();
        found.extend(task_volumes.into_iter().map(|(target, volume)| UnnamedUse {
            service: task.service.clone(),
            slot: task.slot,
            target,
            volume,
        }));
    }
    Ok(found)
}

/// Keeps the unnamed volumes of slots that are about to stop for a move or a drain, whatever their policy.
///
/// Returns a refusal for each volume with files that netd cannot keep.
pub async fn keep_before_stop(leader: &Leader, node: NodeId, slots: &Users) -> Result<Vec<ApiError>, ApiError> {
    let intent = leader.intent();

    let mut queries = Vec::new();
    let mut unprotected = Vec::new();
    for (name, slots) in slots {
        // A job's unnamed volumes end with its run anyway, unless its policy has had them recorded.
        let Some(service) = intent.services.get(name).filter(|service| service.spec.job.is_none()) else {
            continue;
        };
        let regular = slots.iter().filter(|slot| !is_surge(service, **slot));
        for &slot in regular {
            if volumes::can_keep_unnamed(service.template(slot).0) {
                queries.push(TaskQuery {
                    service: name.clone(),
                    slot,
                    keeps_unnamed: true,
                    binds: Vec::new(),
                });
            } else if service.spec.runner.is_none() && !unprotected.contains(&name) {
                // Only netd-run can be asked whether files would be lost, so services of other runners are left out.
                unprotected.push(name);
            }
        }
    }

    record_task_data(leader, node, &queries).await?;
    find_endangered_volumes(leader, &intent, node, unprotected).await
}

/// Returns an error for each unnamed volume on `node` in which one of the services `names` has files.
async fn find_endangered_volumes(
    leader: &Leader,
    intent: &Intent,
    node: NodeId,
    names: Vec<&Name>,
) -> Result<Vec<ApiError>, ApiError> {
    let specs = names
        .into_iter()
        .filter_map(|name| Some((name, &intent.services.get(name)?.spec)));
    let specs = Vec::from_iter(specs.filter(|(_, spec)| may_have_unnamed_volumes(spec)));
    if specs.is_empty() {
        return Ok(Vec::new());
    }

    let host = leader.hostname(node);
    let data = leader
        .data_on(node, &search_for(&[ALL_VOLUMES.to_owned()].into()))
        .await?;
    let mut refusals = Vec::new();
    for (name, spec) in specs {
        for target in task_data::unnamed_targets_with_files(name, spec, &data) {
            refusals.push(cannot_keep_error(name, &target, &host));
        }
    }
    Ok(refusals)
}

/// Explains why netd cannot keep the unnamed volume that the service `name` mounts at `target`.
fn cannot_keep_error(name: &Name, target: &str, host: &str) -> ApiError {
    let message = format!(
        "{name} has files in an unnamed volume at {target} on {host}, and netd keeps none for more than {MAX_SLOTS} replicas"
    );
    ApiError::new(Code::Conflict, message, "if they may be lost, mount a tmpfs there")
}

/// Whether a task may have unnamed volumes. Any image may declare some, which the specification does not show.
fn may_have_unnamed_volumes(spec: &ServiceSpec) -> bool {
    spec.run().image.is_some() || spec.run().mounts.iter().any(task_data::is_unnamed_volume)
}
