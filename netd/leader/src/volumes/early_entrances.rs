//! Keeps a new port, route or alias from leading to tasks that write to files which their service gives up.

use cluster::{
    replica_record::{find_record, former_template_of_slot, template_of_task},
    volumes::files_replaced_by,
};
use model::{
    ApiError, EndpointId, Intent, Name, NodeId, ServiceSpec,
    api::{NodeHealth, TaskState, TaskStatus},
    data_rules::DataRules,
    intent::Service,
    reasons::TaskReason,
    spec::{Condition, Mode},
};
use netd_deployments::{EarlyEntrance, PresentTask};
use netd_lifecycle::ClusterMember;

/// Refuses `next` as the new specification of the service `name` if it opens an early entrance under the policy `stay`.
pub fn check_change(member: &ClusterMember, name: &Name, next: &ServiceSpec) -> Result<(), ApiError> {
    let manager = member.manager()?;
    let intent = manager.store.intent().borrow().clone();
    let Some(service) = intent.services.get(name) else {
        return Ok(());
    };
    if [&service.spec, next]
        .iter()
        .all(|spec| DataRules::of(&intent, spec) != DataRules::Stay)
    {
        return Ok(());
    }

    let facts = member.facts();
    let reports = manager.dispatcher.snapshot();
    let placed = intent.placements.get(name).into_iter().flatten();
    let leaving = intent.leaving.get(name).into_iter().flatten();
    let slots: Vec<_> = placed
        .chain(leaving)
        .flat_map(|(node, slots)| slots.iter().map(move |slot| (node, slot)))
        .collect();

    let is_dead = |node: &NodeId| facts.health.get(node) == Some(&NodeHealth::Down);

    // A node that seems dead may only be cut off, and still run a task whose slot is no longer placed. Such a task
    // counts only if no slot is on a living node, so that a dead node blocks only what needs it.
    let wants_tasks = service.spec.mode == Mode::Global || service.spec.replicas > 0;
    let mut on_dead_node = None;
    if wants_tasks && slots.iter().all(|(node, _)| is_dead(node)) {
        let replaced = files_replaced_by(&intent, name, next);
        on_dead_node = replaced.into_iter().find(|files| is_dead(&files.node));
    }

    let tasks = slots.into_iter().filter_map(|(node, slot)| {
        // A dead node's last report would block the change until the node returns. Use the slot's template instead,
        // which a rollout updates without that node.
        let spec = if is_dead(node) {
            service.template(slot).0
        } else {
            let report = reports.get(node);
            let status = report.and_then(|entry| entry.report.tasks.get(&EndpointId::task(name, slot)));
            spec_of_task(&intent, name, service, slot, status)?
        };
        let files = find_record(&intent, name, slot).map_or(&[][..], |record| &record.files);
        Some(PresentTask { spec, files })
    });

    match EarlyEntrance::find(&service.spec, next, tasks, on_dead_node) {
        Some(early) => Err(early.to_refusal(name, &service.spec)),
        None => Ok(()),
    }
}

/// Returns the specification that a slot's task runs.
///
/// Returns `None` for a task that waits for its files, or has ended and will not restart.
fn spec_of_task<'a>(
    intent: &'a Intent,
    name: &Name,
    service: &'a Service,
    slot: u32,
    status: Option<&TaskStatus>,
) -> Option<&'a ServiceSpec> {
    let Some(status) = status.filter(|status| status.generation != 0) else {
        // A new leader has no reports yet. While a rule may hold the slot's update, its former task goes on.
        return former_template_of_slot(intent, name, slot).or(Some(service.template(slot).0));
    };
    let awaits_files = status.state < TaskState::Starting && status.has_reason(TaskReason::AwaitsData);
    let may_restart = match cluster::job::restart_policy(&service.spec).condition {
        _ if status.exhausted => false,
        Condition::None => false,
        Condition::OnFailure => status.state != TaskState::Complete,
        Condition::Any => true,
    };
    let has_ended = status.state == TaskState::Shutdown || (status.state.is_end() && !may_restart);
    if awaits_files || has_ended {
        return None;
    }

    // The log drops a slot's former template when the update reaches the slot, while its task may still run.
    template_of_task(intent, name, slot, status.generation).or(service.previous.as_deref())
}
