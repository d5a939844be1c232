//! Turns the rollback of a stack into the plan of a deployment.

use model::{
    ApiError, Code, Intent,
    api::{DeploymentRecord, DeploymentView, ObjectChange},
    is_pre_start_job,
};

use super::{Change, Goal, Plan, PlannedService, Prerequisite, changed_fields, is_of_stack, unmarked};
use crate::{Action, Step, plan_rollback, waits::Required};

/// Plans how to undo the recorded deployment of `stack`, and adds notes and warnings to `view`.
///
/// `adjust` may change the specification of each service that is restored, also of one that is restored already.
pub fn draft_rollback(
    stack: &str,
    intent: &Intent,
    record: &DeploymentRecord,
    view: &mut DeploymentView,
    mut adjust: impl FnMut(&mut Step, &mut DeploymentView),
) -> Result<Plan, ApiError> {
    let mut visible = intent.clone();
    let mut members = Vec::new();
    for (name, service) in &intent.services {
        if let Some(service) = visible.services.get_mut(name) {
            service.spec.unmark();
        }
        if is_of_stack(&service.spec.labels, stack) && !is_pre_start_job(&service.spec.labels) {
            members.push(name);
        }
    }

    let mut undoing = plan_rollback(&visible, record)?;
    if undoing.restored.is_empty() && undoing.steps.is_empty() {
        return Err(nothing_to_restore_error(stack, !members.is_empty(), record));
    }
    view.notes.append(&mut undoing.notes);
    view.warnings.append(&mut undoing.warnings);
    undoing.steps.iter_mut().for_each(|step| adjust(step, view));

    // A service that needs no step comes first, since a step may wait for it.
    let mut services = Vec::new();
    members.retain(|name| undoing.steps.iter().all(|step| step.name != **name));
    for name in members {
        let mut step = Step {
            name: name.clone(),
            action: Action::Restore,
            spec: unmarked(&intent.services[name].spec),
            waits_for: Vec::new(),
            has_other_files: false,
        };
        let mut planned = PlannedService::untouched(name, intent);
        if undoing.restored.contains(name) {
            adjust(&mut step, view);
            if planned.before.as_ref() != Some(&step.spec) {
                undoing.steps.insert(0, step);
                continue;
            }
            planned.required = Some(Required::Nothing);
        }
        services.push(planned);
    }

    let mut previous = None;
    for step in undoing.steps {
        // The tasks of a stopped service end before another one gets its files.
        let turn = Prerequisite {
            service: step.name.clone(),
            goal: (step.action == Action::Stop).then_some(Goal::Ended),
            is_optional: false,
        };
        let mut planned = plan_step(intent, &step);
        planned.prerequisites.extend(previous.replace(turn));
        services.push(planned);
    }
    Ok(Plan {
        stack: stack.to_owned(),
        services,
        ..Plan::default()
    })
}

fn plan_step(intent: &Intent, step: &Step) -> PlannedService {
    let mut planned = PlannedService::untouched(&step.name, intent);
    let before = planned.before.as_ref();
    let action = match step.action {
        Action::Stop => "stopped",
        Action::Recreate => "created again",
        Action::Restore => "rolled back",
        Action::HandBack => "updated",
    };
    let mut summary = ObjectChange::new("service", &step.name, action);
    summary.fields = before
        .map(|before| changed_fields(before, &step.spec))
        .unwrap_or_default();

    planned.required = match (step.action, Required::for_change(before, &step.spec)) {
        (Action::Stop | Action::HandBack, _) => None,
        // Replicas that return, as after a failed `pre_start`, may have waited for a dead node before.
        (_, Required::All) => Some(Required::AtLeastOne),
        (_, required) => Some(required),
    };
    planned.prerequisites = Vec::from_iter(step.waits_for.iter().map(|taker| Prerequisite {
        service: taker.clone(),
        goal: Some(Goal::Serving),
        is_optional: false,
    }));
    planned.first_stage = before.and_then(|before| step.first_stage(before));
    planned.summary = Some(summary);
    // The rollback has judged the routes as a whole.
    planned.takes_routes = true;
    planned.follows_stop = true;
    planned.admitted = Some(step.spec.clone());
    planned.change = Change::Store(Box::new(step.spec.clone()));
    planned
}

fn nothing_to_restore_error(stack: &str, has_services: bool, record: &DeploymentRecord) -> ApiError {
    if !has_services {
        return ApiError::new(Code::NotFound, format!("there is no stack {stack}"), "netctl stack ls");
    }
    let message = if record.services.is_empty() {
        format!("no deployment of {stack} is recorded")
    } else {
        format!("the last deployment of {stack} has changed no service that a rollback could restore")
    };
    ApiError::new(Code::Conflict, message, "deploy the file that you want to return to")
}
