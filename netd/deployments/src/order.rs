//! Orders the steps of a rollback, so that the leader accepts each one and routes are served throughout.

use model::{
    ApiError, Code, Intent,
    egress::{check_pair, gateway_of},
    spec::PortList,
};

use crate::step::{Step, publishes, spec_of};

pub(crate) fn sort_steps(intent: &Intent, mut pending: Vec<Step>) -> Result<Vec<Step>, ApiError> {
    // A service may need any other one to become ready. So the steps that wait come as late as they can.
    pending.sort_by_key(|step| (!step.waits_for.is_empty(), step.action));

    let mut sorted = Vec::new();
    while !pending.is_empty() {
        let is_possible = |step: &Step| !pending.iter().any(|other| must_follow(intent, step, other));
        let has_takers = |step: &Step| pending.iter().all(|other| !step.waits_for.contains(&other.name));
        let without_gap = pending.iter().position(|step| is_possible(step) && has_takers(step));
        let Some(next) = without_gap.or_else(|| pending.iter().position(is_possible)) else {
            let names = Vec::from_iter(pending.iter().map(|step| step.name.as_str())).join(", ");
            let message = format!("the services {names} wait for each other's published ports or gateways");
            return Err(ApiError::new(Code::Conflict, message, "deploy the former file"));
        };

        let mut step = pending.remove(next);
        step.waits_for
            .retain(|taker| pending.iter().all(|other| other.name != *taker));
        sorted.push(step);
    }
    Ok(sorted)
}

/// Whether the leader would refuse `step` before `other`.
fn must_follow(intent: &Intent, step: &Step, other: &Step) -> bool {
    if step.name == other.name {
        return false;
    }
    let needs_gateway = gateway_of(&step.spec) == Some(&other.name);
    let Some(current) = spec_of(intent, &other.name) else {
        return needs_gateway;
    };

    let takes_port = PortList::of(&step.spec)
        .places()
        .any(|place| publishes(current, &place));
    let cuts_off = gateway_of(current) == Some(&step.name) && check_pair(current, &step.spec).is_err();
    needs_gateway || takes_port || cuts_off
}
