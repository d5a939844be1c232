//! The objects of the watches `task-history` and `jobs`.

use std::collections::{BTreeMap, BTreeSet};

use cluster::view::each_difference;
use model::{
    EndpointId, NodeId, Shared,
    api::{JobInfo, TaskHistory, TaskState, TaskStatus},
    intent::{ObjectKey, Service},
};

use super::{
    change_log::{Change, Object},
    objects::{Sources, moved_tasks, replaced},
};

pub(super) fn jobs(before: &Sources, now: &Sources) -> Vec<Change> {
    let (old, new) = (&before.intent, &now.intent);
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
            Object::encode(&info, &service.spec.labels, 0)
        });
        (name.to_string(), object)
    });
    changes.collect()
}

pub(super) fn histories(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut changed = moved_tasks(&before.intent, &now.intent);
    let (no_tasks, no_past) = (BTreeMap::new(), BTreeMap::new());
    for (node, reports) in replaced(&before.reports, &now.reports) {
        let [old, new] = reports.map(|r| r.map_or(&no_tasks, |r| &r.report.tasks));
        each_difference(old, new, |id, _, _| _ = changed.insert((id.clone(), node)));
        let [old, new] = reports.map(|r| r.map_or(&no_past, |r| &r.report.past));
        each_difference(old, new, |id, _, _| _ = changed.insert((id.clone(), node)));
    }
    let mut add_reported = |node: NodeId, wanted: &dyn Fn(&EndpointId) -> bool| {
        let report = now.reports.get(&node).into_iter().map(|r| &r.report);
        let ids = report.flat_map(|r| r.tasks.keys().chain(r.past.keys()));
        changed.extend(ids.filter(|id| wanted(id)).map(|id| (id.clone(), node)));
    };
    if !before.intent.nodes.same(&now.intent.nodes) {
        each_difference(&before.intent.nodes, &now.intent.nodes, |node, _, _| {
            add_reported(*node, &|_| true)
        });
    }
    // A silent node's last report goes on naming a service that is gone.
    let services = before.intent.services.diff(&now.intent.services);
    let gone = services.filter(|(_, old, new)| {
        old.is_some_and(|old| has_image(old) && new.is_none_or(|new| new.index != old.index || !has_image(new)))
    });
    let gone: BTreeSet<_> = gone.map(|(name, _, _)| name).collect();
    for (node, _) in now.reports.iter().filter(|(_, r)| !r.connected && !gone.is_empty()) {
        add_reported(*node, &|id| id.slot().is_some_and(|(name, _)| gone.contains(&name)));
    }
    let changes = changed
        .iter()
        .map(|(id, node)| (format!("{id}{node}"), history(now, id, *node)));
    changes.collect()
}

fn has_image(service: &Service) -> bool {
    service.spec.run().image.is_some()
}

fn history(now: &Sources, id: &EndpointId, node: NodeId) -> Option<Shared<Object>> {
    let (intent, (name, slot)) = (&now.intent, id.slot()?);
    let service = intent.services.get(&name).filter(|service| has_image(service))?;
    let service_id = intent.meta(&ObjectKey::Service(name.clone())).id;
    let report = now.reports.get(&node).map(|r| &r.report);
    // An earlier service of this name may still be stopping.
    let own = |status: &&TaskStatus| status.run.as_ref().is_none_or(|run| run.service_id == service_id);
    let mut current = report.and_then(|r| r.tasks.get(id)).filter(own).cloned();
    if intent.holds(&name, node, slot) {
        current.get_or_insert_with(|| TaskStatus::of(TaskState::Assigned));
    } else {
        current.take_if(|status| status.run.is_none());
    }
    let desired = intent.slots(&name, node).is_some_and(|slots| slots.contains(slot));
    let lost = intent.nodes.get(&node)?.down && !desired;
    if let Some(status) = current.as_mut().filter(|status| lost && !status.state.is_end()) {
        status.state = TaskState::Orphaned;
        status.replace_message("its node is lost");
    }
    let mut runs = Vec::from_iter(current);
    let run_id = |status: &TaskStatus| status.run.as_ref().map(|run| run.id.clone());
    let past = report.and_then(|r| r.past.get(id)).into_iter().flatten();
    let mut seen: BTreeSet<_> = runs.iter().filter_map(run_id).collect();
    for status in past.filter(own) {
        if run_id(status).is_some_and(|id| seen.insert(id)) {
            runs.push(status.clone());
        }
    }
    runs.truncate(
        usize::try_from(intent.settings.task_history_limit)
            .unwrap_or(usize::MAX)
            .max(1),
    );
    // After a restart or an election, the former object stays until the runner has reported again.
    let first = runs.first()?;
    let version = u64::from(first.generation > 0 || (runs.len() > 1 && first.state != TaskState::Accepted));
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
