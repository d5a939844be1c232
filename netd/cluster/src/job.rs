//! Decides when a slot, a numbered replica of a service, has ended for good and gets no further task.
//!
//! That happens to jobs, and to services whose restart policy gives up. Nodes and the leader apply the same rules,
//! and the leader records the end in the Raft log.

use model::{
    Intent, Name, NodeId, ServiceSpec,
    api::{TaskState, TaskStatus},
    intent::{Service, slots},
    spec::{Condition, Resources, Restart, RestartScope},
};

use crate::stored::Rules;

/// The restart policy for the runner. A job's task that succeeded is never restarted.
pub fn restart_policy(spec: &ServiceSpec) -> Restart {
    let mut policy = spec.restart.clone();
    if spec.job.is_some() && policy.condition == Condition::Any {
        policy.condition = Condition::OnFailure;
    }
    policy
}

/// Whether failures can end a slot.
pub fn can_fail(spec: &ServiceSpec) -> bool {
    if spec.job.is_some() || spec.restart.condition == Condition::None {
        return true;
    }

    // Attempts that are counted for each node only send the slot on to another node.
    spec.restart.max_attempts.is_some() && spec.policies().restart_scope == RestartScope::Slot
}

/// Whether a drain, a reboot or the death of its node ends a slot whose task has begun.
pub fn runs_at_most_once(service: &Service, slot: u32) -> bool {
    let spec = &service.spec;
    if spec.job.is_some() || spec.restart.condition != Condition::None {
        return false;
    }

    // An update has asked for another run of the slots that it has not reached.
    let is_in_update = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.is_pending(slot) || rollout.surge.contains(slot));
    spec.policies().restart_scope == RestartScope::Slot && !is_in_update
}

/// Whether `status` is the last report of a slot, until its service changes.
pub fn is_final(service: &Service, slot: u32, status: &TaskStatus) -> bool {
    let (spec, generation) = service.template(slot);
    // A surge slot is a temporary extra replica of an update.
    let is_surge = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.surge.contains(slot));
    if status.generation != generation || is_surge {
        return false;
    }

    if status.state == TaskState::Complete {
        return spec.can_complete();
    }
    let is_out_of_restarts = status.exhausted || spec.restart.condition == Condition::None;
    status.state.is_failure() && can_fail(spec) && is_out_of_restarts
}

/// Like [`is_final`], for a task on the node that its slot is leaving.
pub fn is_final_on_old_node(service: &Service, slot: u32, status: &TaskStatus) -> bool {
    let stopped = status.state == TaskState::Shutdown && status.generation == service.generation;
    is_final(service, slot, status) || (stopped && runs_at_most_once(service, slot))
}

/// Returns the final state that the log has recorded for a slot, or `None` if it has not ended.
pub fn logged_end(intent: &Intent, name: &Name, slot: u32) -> Option<TaskState> {
    let ends = intent.jobs.get(name).filter(|ends| ends.has_ended(slot))?;
    if ends.completed.contains(slot) {
        Some(TaskState::Complete)
    } else {
        Some(TaskState::Failed)
    }
}

/// The placed slots that have ended for good, and so reserve nothing: their node, their count, and what each asks for.
pub fn ended_reservations(intent: &Intent) -> impl Iterator<Item = (NodeId, u32, Resources)> {
    let all = intent
        .jobs
        .iter()
        .filter(|_| Rules::of(intent).frees_ended_reservations);
    let reserving = all.filter_map(|(name, ends)| {
        let per_task = intent.services.get(name)?.spec.placement.reserve;
        (per_task != Resources::default()).then_some((name, ends, per_task))
    });
    reserving.flat_map(move |(name, ends, per_task)| {
        ends.ran_on.iter().filter_map(move |(node, ended)| {
            let count = slots::intersection(ended, intent.slots(name, *node)?).len();
            Some((*node, count, per_task))
        })
    })
}

#[cfg(test)]
mod tests {
    use TaskState::{Complete, Failed, Rejected, Running, Shutdown};

    use super::*;

    #[test]
    fn the_ends_that_are_final() {
        let none = r#""restart":{"condition":"none"}"#;
        let on_failure = r#""restart":{"condition":"on-failure"}"#;
        let limited = r#""restart":{"max_attempts":2}"#;
        let per_slot = |restart| format!(r#"{restart},"restart_scope":"slot""#);
        // The fields, the state, whether the restarts are used up; final where it is placed, and on a node that it leaves.
        for (fields, state, exhausted, expected) in [
            (String::new(), Complete, false, [false; 2]),
            (none.into(), Complete, false, [true; 2]),
            (none.into(), Rejected, false, [true; 2]),
            (none.into(), Shutdown, false, [false; 2]),
            (per_slot(none), Shutdown, false, [false, true]),
            (per_slot(none), Running, false, [false; 2]),
            (on_failure.into(), Complete, false, [true; 2]),
            (per_slot(on_failure), Failed, false, [false; 2]),
            (limited.into(), Failed, true, [false; 2]),
            (per_slot(limited), Failed, false, [false; 2]),
            (per_slot(limited), Failed, true, [true; 2]),
            (format!(r#"{limited},"job":{{}}"#), Failed, true, [true; 2]),
        ] {
            let mut service = Service {
                spec: serde_json::from_str(&format!("{{{fields}}}")).unwrap(),
                ..Service::default()
            };
            let status = TaskStatus {
                exhausted,
                ..TaskStatus::of(state)
            };
            let both = |service: &Service| [is_final, is_final_on_old_node].map(|rule| rule(service, 1, &status));
            assert_eq!(both(&service), expected, "{fields} {state:?}");
            service.generation += 1;
            assert_eq!(both(&service), [false; 2]);
        }
    }
}
