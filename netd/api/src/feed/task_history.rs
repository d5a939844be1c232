//! Computes the changed objects of the watches `task-history` and `jobs`.
//!
//! A slot is one replica of a service, and a run is one start of its container. A task's history lists the runs
//! of a slot on one node, newest first, from that node's report to the leader.

use std::collections::BTreeSet;

use model::{
    EndpointId, Intent, Map, Name, NodeId, Shared,
    api::{JobInfo, TaskHistory, TaskState, TaskStatus},
    intent::{ObjectKey, Service},
    map::each_difference,
};

use super::{
    change_log::{Change, Object, UNVERSIONED, task_version},
    objects::{Sources, moved_tasks, replaced_entries},
};

/// Returns the progress of each job whose service or results differ between the two snapshots.
pub(super) fn jobs(before: &Sources, now: &Sources) -> Vec<Change> {
    let old = &before.intent;
    let new = &now.intent;
    let changed = old.services.diff(&new.services).map(|(name, _, _)| name);
    let changed: BTreeSet<_> = changed
        .chain(old.jobs.diff(&new.jobs).map(|(name, _, _)| name))
        .collect();

    let changes = changed.into_iter().map(|name| {
        let object = new.jobs.get(name).zip(new.services.get(name)).map(|(job, service)| {
            let info = JobInfo {
                generation: service.generation,
                completed: job.completed.clone(),
                failed: job.failed.clone(),
                ran_on: job.ran_on.clone(),
            };
            Object::encode(&info, &service.spec.labels, UNVERSIONED)
        });
        (name.to_string(), object)
    });
    changes.collect()
}

/// Returns the histories that a change of placements, reports, nodes or services may have affected.
pub(super) fn histories(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut changed = moved_tasks(&before.intent, &now.intent);
    let no_tasks = Map::new();
    let no_past = Map::new();
    for (node, reports) in replaced_entries(&before.reports, &now.reports) {
        let [old, new] = reports.map(|received| received.map_or(&no_tasks, |received| &received.report.tasks));
        changed.extend(old.diff(new).map(|(id, ..)| (id.clone(), node)));
        let [old, new] = reports.map(|received| received.map_or(&no_past, |received| &received.report.past));
        changed.extend(old.diff(new).map(|(id, ..)| (id.clone(), node)));
    }

    if !before.intent.nodes.same(&now.intent.nodes) {
        each_difference(&before.intent.nodes, &now.intent.nodes, |node, _, _| {
            changed.extend(reported_tasks(now, *node).map(|id| (id.clone(), *node)));
        });
    }

    // A connected node drops the tasks of a removed service from its next report, which the comparison above
    // finds. A disconnected node sends none, so its last report must be searched for them.
    let gone = ended_container_services(&before.intent, &now.intent);
    if !gone.is_empty() {
        for (node, _) in now.reports.iter().filter(|(_, received)| !received.connected) {
            let outdated =
                reported_tasks(now, *node).filter(|id| id.slot().is_some_and(|(name, _)| gone.contains(&name)));
            changed.extend(outdated.map(|id| (id.clone(), *node)));
        }
    }

    let changes = changed
        .iter()
        .map(|(id, node)| (format!("{id}{node}"), encode_history(now, id, *node)));
    changes.collect()
}

/// Returns the services that ran containers, and were removed, created anew or changed to run processes.
fn ended_container_services<'a>(before: &'a Intent, now: &'a Intent) -> BTreeSet<&'a Name> {
    let mut ended = BTreeSet::new();
    for (name, old, new) in before.services.diff(&now.services) {
        let Some(old) = old else { continue };
        let goes_on = new.is_some_and(|new| new.index == old.index && has_image(new));
        if has_image(old) && !goes_on {
            ended.insert(name);
        }
    }
    ended
}

/// Lists the tasks of which `node` has reported a current or a past run.
fn reported_tasks(sources: &Sources, node: NodeId) -> impl Iterator<Item = &EndpointId> {
    let report = sources.reports.get(&node).map(|received| &received.report);
    report
        .into_iter()
        .flat_map(|report| report.tasks.keys().chain(report.past.keys()))
}

fn has_image(service: &Service) -> bool {
    service.spec.run().image.is_some()
}

/// Encodes the history of one task. Returns `None` if it has no runs, or its service runs no containers.
fn encode_history(now: &Sources, id: &EndpointId, node: NodeId) -> Option<Shared<Object>> {
    let intent = &now.intent;
    let (name, slot) = id.slot()?;
    let service = intent.services.get(&name).filter(|service| has_image(service))?;
    let service_id = intent.meta(&ObjectKey::Service(name.clone())).id;
    let report = now.reports.get(&node).map(|received| &received.report);

    // An earlier service of this name may still be stopping.
    let is_of_service = |status: &&TaskStatus| status.run.as_ref().is_none_or(|run| run.service_id == service_id);
    let mut current = report
        .and_then(|received| received.tasks.get(id))
        .filter(is_of_service)
        .cloned();
    if intent.holds(&name, node, slot) {
        // The task belongs on this node, so it is listed even before the node reports it.
        current.get_or_insert_with(|| TaskStatus::of(TaskState::Assigned));
    } else {
        // The slot has left this node. Its status remains part of the history only if it describes a run.
        current.take_if(|status| status.run.is_none());
    }

    let desired = intent.slots(&name, node).is_some_and(|slots| slots.contains(slot));
    // A dead node cannot report the end of a task whose slot was taken from it.
    let is_lost = intent.nodes.get(&node)?.down && !desired;
    if is_lost
        && let Some(status) = &mut current
        && !status.state.is_end()
    {
        status.state = TaskState::Orphaned;
        status.replace_message("its node is lost");
    }

    let mut runs = Vec::from_iter(current);
    let past = report.and_then(|report| report.past.get(id)).into_iter().flatten();
    append_distinct_runs(&mut runs, past.filter(is_of_service));
    let limit = usize::try_from(intent.settings.task_history_limit).unwrap_or(usize::MAX);
    runs.truncate(limit.max(1));

    let newest = runs.first()?;
    let has_past_runs = runs.len() > 1;
    let is_reported = newest.generation > 0 || (has_past_runs && newest.state != TaskState::Accepted);
    let version = task_version(is_reported);

    let history = TaskHistory {
        id: id.clone(),
        service_id,
        slot,
        node,
        desired,
        reasons: TaskHistory::collect_reasons(&runs),
        runs,
        limit: u32::try_from(intent.settings.task_history_limit).unwrap_or(u32::MAX),
    };
    let mut object = Object::encode(&history, &service.spec.labels, version);
    object.incarnation = service.index;
    Some(object)
}

/// Appends those of the `past` statuses that describe a run which `runs` does not list yet.
fn append_distinct_runs<'a>(runs: &mut Vec<TaskStatus>, past: impl Iterator<Item = &'a TaskStatus>) {
    let run_id = |status: &TaskStatus| status.run.as_ref().map(|run| run.id.clone());
    let mut listed_ids: BTreeSet<_> = runs.iter().filter_map(run_id).collect();
    for status in past {
        if run_id(status).is_some_and(|id| listed_ids.insert(id)) {
            runs.push(status.clone());
        }
    }
}
