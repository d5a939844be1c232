//! Keeps a new port, route or alias from leading to tasks that write to files which their service gives up.

use cluster::replica_record::{former_template_of_slot, template_of_task};
use model::{
    ApiError, EndpointId, Intent, Name, ServiceSpec,
    api::{NodeHealth, TaskState, TaskStatus},
    data_rules::DataRules,
    intent::Service,
    reasons::TaskReason,
};
use netd_deployments::EarlyEntrance;
use netd_lifecycle::ClusterMember;

/// Checks `next` as the new specification of the service `name`.
///
/// With `stay-all` and `protection=strict`, an early entrance is refused. Under other settings it yields a warning.
pub fn check_change(member: &ClusterMember, name: &Name, next: &ServiceSpec) -> Result<Option<String>, ApiError> {
    let manager = member.manager()?;
    let intent = manager.store.intent().borrow().clone();
    let Some(service) = intent.services.get(name) else {
        return Ok(None);
    };

    let facts = member.facts();
    let reports = manager.dispatcher.snapshot();
    let slots_by_node = [intent.placements.get(name), intent.leaving.get(name)];
    let slots = slots_by_node.into_iter().flatten().flatten();
    let slots = slots.flat_map(|(node, slots)| slots.iter().map(move |slot| (node, slot)));
    let tasks = slots.filter_map(|(node, slot)| {
        // A dead node gets no connections, and its last report would hold the change until it is back.
        if facts.health.get(node) == Some(&NodeHealth::Down) {
            return Some(service.template(slot).0);
        }
        let report = reports.get(node);
        let status = report.and_then(|entry| entry.report.tasks.get(&EndpointId::task(name, slot)));
        spec_of_task(&intent, name, service, slot, status)
    });

    match EarlyEntrance::find(&service.spec, next, tasks) {
        Some(early) if DataRules::of(&intent, &service.spec) == DataRules::Strict => {
            Err(early.to_refusal(name, &service.spec))
        }
        early => Ok(early.map(|early| early.to_warning(name))),
    }
}

/// Returns the specification that a slot's task runs.
///
/// Returns `None` if the task has ended or waits for its files, and if the log no longer has its specification.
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
    if awaits_files || status.state.is_end() {
        return None;
    }

    // The log drops a slot's former template when the update reaches the slot, while its task may still run.
    template_of_task(intent, name, slot, status.generation).or(service.previous.as_deref())
}
