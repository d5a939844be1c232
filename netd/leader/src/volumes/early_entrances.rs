//! Keeps a new port, route or alias from leading to tasks that write to files which their service gives up.

use cluster::replica_record::template_of_task;
use model::{
    ApiError, EndpointId, Intent, Name, ServiceSpec,
    api::{NodeHealth, TaskState, TaskStatus},
    data_rules::DataRules,
    intent::Service,
    reasons::TaskReason,
};
use netd_deployments::EarlyEntrance;
use netd_lifecycle::ClusterMember;

/// Checks `next` as the new specification of the service `name`. Returns a warning, or refuses the change if all rules
/// for data hold for the service.
pub fn check_change(member: &ClusterMember, name: &Name, next: &ServiceSpec) -> Result<Option<String>, ApiError> {
    let manager = member.manager()?;
    let intent = manager.store.intent().borrow().clone();
    let Some(service) = intent.services.get(name) else {
        return Ok(None);
    };

    let facts = member.facts();
    let reports = manager.dispatcher.snapshot();
    let placed = intent.placements.get(name).into_iter().flatten();
    let slots = placed.flat_map(|(node, slots)| slots.iter().map(move |slot| (node, slot)));
    let tasks = slots.filter_map(|(node, slot)| {
        // The last report of a dead node would hold the change until that node is back.
        let is_alive = facts.health.get(node) == Some(&NodeHealth::Ready);
        let report = reports.get(node).filter(|_| is_alive);
        let status = report.and_then(|entry| entry.report.tasks.get(&EndpointId::task(name, slot)));
        spec_of_task(&intent, name, service, slot, status)
    });

    match EarlyEntrance::find(&service.spec, next, tasks) {
        Some(early) if DataRules::of(&intent, &service.spec) == DataRules::Strict => Err(early.to_refusal(name)),
        early => Ok(early.map(|early| early.to_warning(name))),
    }
}

/// Returns the specification that a slot's task runs, or `None` if a rule for data keeps the task from starting.
fn spec_of_task<'a>(
    intent: &'a Intent,
    name: &Name,
    service: &'a Service,
    slot: u32,
    status: Option<&TaskStatus>,
) -> Option<&'a ServiceSpec> {
    let Some(status) = status.filter(|status| status.generation != 0) else {
        return Some(service.template(slot).0);
    };
    if status.has_reason(TaskReason::AwaitsData) && status.state < TaskState::Starting {
        return None;
    }

    // The log drops a slot's former template when the update reaches the slot, while its task may still run.
    template_of_task(intent, name, slot, status.generation).or(service.previous.as_deref())
}
