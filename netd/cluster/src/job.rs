//! The rules by which a job's task ends for good. Nodes and the leader apply the same ones.

use model::{
    ServiceSpec,
    api::{TaskState, TaskStatus},
    intent::Service,
    spec::{Condition, Restart},
};

/// The restart policy for the runner. A job's task that succeeded is never restarted.
pub fn restart_policy(spec: &ServiceSpec) -> Restart {
    let mut policy = spec.restart.clone();
    if spec.job.is_some() && policy.condition == Condition::Any {
        policy.condition = Condition::OnFailure;
    }
    policy
}

/// Whether `service` is a job, and `status` the last report of a slot in its current run.
pub fn is_final(service: &Service, status: &TaskStatus) -> bool {
    let given_up = status.exhausted || service.spec.restart.condition == Condition::None;
    service.spec.job.is_some()
        && status.generation == service.generation
        && (status.state == TaskState::Complete || (status.state.is_failure() && given_up))
}
