//! Describes a service by the intent and by the facts from gossip, for the API and for deployments.

use std::collections::{BTreeMap, BTreeSet};

use cluster::view;
use model::{
    EndpointId, Intent, Name, NodeId,
    api::{BackendView, EndingTask, NodeHealth, ServiceView},
    intent::{ObjectKey, Service, SlotSet, slots},
    reasons::FailingReason,
    spec::Mode,
};
use netd_gossip::facts::Facts;
use netd_manager::TaskTrouble;

/// Counts the tasks that a service should have, including the `ended` ones.
fn count_wanted_tasks(intent: &Intent, name: &Name, service: &Service, ended: u32) -> u32 {
    if !service.spec.has_tasks() {
        return 0;
    }
    if service.spec.mode == Mode::Replicated {
        return service.spec.replicas;
    }

    // A global service wants the tasks that are placed, except the additional ones of a start-first update.
    let placed: u32 = intent
        .placements
        .get(name)
        .map_or(0, |nodes| nodes.values().map(SlotSet::len).sum());
    let surge = service.rollout.as_ref().map_or(0, |rollout| rollout.surge.len());

    // Unless the service is a job, ended slots stay placed while their nodes can keep them. Do not count them twice.
    let ran_on = intent.jobs.get(name).into_iter().flat_map(|ends| &ends.ran_on);
    let still_placed: u32 = ran_on
        .filter_map(|(node, ended)| Some(slots::intersection(ended, intent.slots(name, *node)?).len()))
        .sum();
    placed.saturating_sub(surge + still_placed) + ended
}

/// Counts the tasks whose backends are all in use.
fn count_ready_tasks(name: &Name, backends: &[BackendView]) -> u32 {
    let tasks: BTreeSet<_> = backends.iter().map(|backend| backend.unit(name)).collect();
    let unready: BTreeSet<_> = backends
        .iter()
        .filter(|backend| !backend.in_use)
        .map(|backend| backend.unit(name))
        .collect();
    tasks.difference(&unready).count() as u32
}

/// Describes a service, or returns `None` if it does not exist. `stuck` has the reasons for stalled rollouts.
pub fn service_view(
    intent: &Intent,
    facts: &Facts,
    name: &Name,
    backends: Vec<BackendView>,
    stuck: &BTreeMap<Name, String>,
) -> Option<ServiceView> {
    let service = without_internal_env(intent.services.get(name)?);
    let (complete, failed) = intent
        .jobs
        .get(name)
        .map_or((0, 0), |job| (job.completed.len(), job.failed.len()));
    let wanted = count_wanted_tasks(intent, name, &service, complete + failed);
    let ready = count_ready_tasks(name, &backends);

    let left_behind = cluster::volumes::left_behind(intent, name, &service).map(|notice| notice.to_string());
    let stuck = stuck
        .get(name)
        .cloned()
        .into_iter()
        .chain(left_behind)
        .reduce(|reasons, next| format!("{reasons}; {next}"));

    Some(ServiceView {
        meta: intent.meta(&ObjectKey::Service(name.clone())),
        name: name.clone(),
        site_orders: cluster::site_order::orders(intent, name, &service),
        ways_out: view::ways_out::list(intent, facts, name),
        // Only a job shows this count. For any other service, `failing` explains the failures.
        failed: if service.spec.job.is_some() { failed } else { 0 },
        service,
        wanted,
        ready,
        backends,
        stuck,
        complete,
        failing: (failed > 0).then(|| format!("{failed} of {wanted} tasks have failed; try: netctl service ps {name}")),
        failing_reason: (failed > 0).then_some(FailingReason::Other),
    })
}

/// Adds what the nodes report of the service's tasks. Only the leader has those reports.
pub fn add_trouble(view: &mut ServiceView, report: &TaskTrouble) {
    if let Some(failing) = report.reason() {
        view.failing = Some(failing);
        view.failing_reason = report.failing_reason;
    }
    // A job's progress is counted from the log alone.
    if view.service.spec.job.is_none() {
        view.complete = view.complete.max(report.complete);
    }
}

/// Copies a service without the environment variables that netd has added to its specifications.
pub fn without_internal_env(service: &Service) -> Service {
    let mut service = service.clone();
    service.spec.unmark();
    if let Some(previous) = &mut service.previous {
        previous.unmark();
    }
    for pending in service.rollout.iter_mut().flat_map(|rollout| &mut rollout.pending) {
        pending.spec.unmark();
    }
    service
}

/// Tasks that are no longer placed but still have endpoints.
pub fn ending_tasks(intent: &Intent, facts: &Facts, me: NodeId, name: &Name) -> BTreeSet<EndingTask> {
    let of_service = view::endpoints(intent, facts).filter(|endpoint| endpoint.row.service.as_ref() == Some(name));
    let ending = of_service.filter_map(|endpoint| {
        let slot = endpoint
            .row
            .slot
            .filter(|slot| !intent.holds(name, endpoint.node, *slot))?;
        Some(EndingTask {
            id: EndpointId::task(name, slot),
            node: endpoint.node,
            hostname: intent
                .nodes
                .get(&endpoint.node)
                .map(|node| node.hostname.clone())
                .unwrap_or_default(),
            answers: endpoint.node == me || facts.health.get(&endpoint.node) == Some(&NodeHealth::Ready),
        })
    });
    ending.collect()
}
