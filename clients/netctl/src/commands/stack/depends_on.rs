//! Compose's `depends_on`: holds back a service until its dependencies have started, are healthy or have
//! completed.
//!
//! `stack deploy` runs a [`Step`] for each service concurrently. A step caches the result of each wait for
//! it, so that several dependants share one poll.

use std::time::Duration;

use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{ServiceInfo, TaskState, TaskView},
    intent::RolloutState,
};
use netd_compose::Condition;
use tokio::sync::{OnceCell, SetOnce};

use super::plan::PlannedService;
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    interrupt,
    output::{Format, Output, stderr},
    progress::Progress,
    wait::{self, Poller, Required, RolloutTarget},
};

/// A service of a deployment, and what the others wait for.
pub(super) struct Step<'a> {
    pub(super) planned: &'a PlannedService<'a>,
    /// The stored service, once this deployment has written it.
    pub(super) deployed: SetOnce<ServiceInfo>,
    /// The result of waiting for its first task.
    started: OnceCell<CommandResult>,
    /// The result of waiting until it is healthy, or has completed if it is a job.
    ready: OnceCell<CommandResult>,
}

impl<'a> Step<'a> {
    pub(super) fn new(planned: &'a PlannedService<'a>) -> Self {
        Step {
            planned,
            deployed: SetOnce::new(),
            started: OnceCell::new(),
            ready: OnceCell::new(),
        }
    }

    /// Whether this deployment has replaced the service's tasks.
    pub(super) fn has_new_tasks(&self) -> bool {
        self.deployed
            .get()
            .is_some_and(|info| self.planned.is_replaced_by(&info.service.spec))
    }

    /// Waits for all services that must come first. Returns a warning for each optional dependency that has
    /// failed.
    pub(super) async fn wait_for_turn(
        &self,
        cx: &Context,
        args: &WaitArgs,
        steps: &[Step<'_>],
    ) -> Result<Vec<String>, ApiError> {
        let mut warnings = Vec::new();
        for other in steps.iter().filter(|other| self.planned.comes_after(other.planned)) {
            let info = other.deployed.wait().await;
            if other.planned.takes_routes_from.contains(&self.planned.name) {
                wait_for_taker(cx, args, info, &self.planned.name).await?;
            }

            // Without a dependency, only a port, a route or a VIP passes between the two services.
            let Some(dependency) = self.planned.dependency_on(&info.name) else {
                continue;
            };
            // The service starts no task now, and its dependency may be a job on the same dead node.
            if self.planned.waits_for_node {
                continue;
            }

            let required = match dependency.condition {
                // A migration that has not run must hold its dependants back, also when the deployment is repeated.
                Condition::Completed => Required::All,
                Condition::Started | Condition::Healthy => other.planned.required_replicas(info),
            };
            let cache = match dependency.condition {
                Condition::Started => &other.started,
                Condition::Healthy | Condition::Completed => &other.ready,
            };
            let result = cache.get_or_init(|| wait_for_condition(cx, args, info, dependency.condition, required));
            let Err(e) = result.await else {
                continue;
            };
            // Ctrl-C must not pass for the failure of an optional dependency.
            if dependency.required || interrupt::is_pressed() {
                let message = format!("service {} depends on {}: {}", self.planned.name, info.name, e.message);
                return Err(ApiError::new(Code::NotConverged, message, e.hint.clone()));
            }
            warnings.push(format!("goes on without {}: {}", info.name, e.message));
        }
        Ok(warnings)
    }
}

/// Waits until `taker` is ready to serve the routes that it takes from `holder`.
pub(super) async fn wait_for_taker(cx: &Context, args: &WaitArgs, taker: &ServiceInfo, holder: &Name) -> CommandResult {
    let ready = wait_for_condition(cx, args, taker, Condition::Healthy, Required::AtLeastOne).await;
    ready.map_err(|e| {
        let message = format!("{holder} keeps its routes until {} is ready: {}", taker.name, e.message);
        ApiError::new(Code::NotConverged, message, e.hint)
    })
}

async fn wait_for_condition(
    cx: &Context,
    args: &WaitArgs,
    info: &ServiceInfo,
    condition: Condition,
    required: Required,
) -> CommandResult {
    if cx.out.format != Format::Name {
        let goal = match condition {
            Condition::Started => "has started",
            Condition::Healthy => "is healthy",
            Condition::Completed => "has completed",
        };
        stderr(&format!("waiting until {} {goal}\n", info.name));
    }

    // Several waits run at once, and their lines of progress would overwrite each other.
    let progress = &mut Progress::new(Output::new(Format::Name));
    let args = &with_time_for_health(args, &info.service.spec);
    if condition == Condition::Started {
        return wait_until_started(cx, args, info, required, progress).await;
    }
    wait_for_rollout(cx, args, info, progress).await?;
    // For a job, this waits for its end.
    wait::service_ready(cx, args, &info.name, required, progress)
        .await
        .map(drop)
}

/// Extends the timeout by the time in which the health check may still pass, since Compose waits that long.
pub(super) fn with_time_for_health(args: &WaitArgs, spec: &ServiceSpec) -> WaitArgs {
    let checks = spec.health.iter();
    let check_times_ms = checks.map(|check| check.start_period_ms + check.interval_ms * u64::from(check.retries));
    WaitArgs {
        timeout: args.timeout + Duration::from_millis(check_times_ms.sum()),
        ..*args
    }
}

/// Waits until the service's tasks are replaced, if `info` shows a rollout.
pub(super) async fn wait_for_rollout(
    cx: &Context,
    args: &WaitArgs,
    info: &ServiceInfo,
    progress: &mut Progress,
) -> CommandResult {
    match info.service.rollout.as_ref().map(|rollout| rollout.state) {
        // A rollback that is complete already belongs to an earlier change.
        None | Some(RolloutState::RollbackCompleted) => Ok(()),
        Some(_) => wait::rolled_out(cx, args, &info.name, RolloutTarget::Update, progress).await,
    }
}

/// Waits until a task of the current spec has run, whether or not it has failed since.
async fn wait_until_started(
    cx: &Context,
    args: &WaitArgs,
    info: &ServiceInfo,
    required: Required,
    progress: &mut Progress,
) -> CommandResult {
    let name = &info.name;
    let mut poller = Poller::new(args.timeout);
    let has_run = |task: &TaskView| {
        task.generation >= info.service.generation
            && matches!(task.state, TaskState::Running | TaskState::Complete | TaskState::Failed)
    };

    loop {
        let poll = async {
            let (view, tasks) = wait::read_service_and_tasks(cx, name).await?;
            // The target `Rollback` accepts every completed rollout, whether it was an update or a rollback.
            let is_rolled_out = wait::rollout_progress(&view, RolloutTarget::Rollback).done;
            let readiness = wait::judge_service(cx, view, &tasks, required, progress).await?;
            // A service may be settled without any task, as with zero replicas.
            let has_started = (readiness.done && is_rolled_out) || tasks.iter().any(has_run);
            Ok::<_, ApiError>((has_started, readiness.lag))
        };
        let lag = match poll.await {
            Ok((true, _)) => return Ok(()),
            Ok((false, lag)) => lag,
            Err(e) if e.retryable => vec![e.message],
            Err(e) => return Err(e),
        };

        let line = [vec![format!("{name} has not started")], lag].concat().join("; ");
        if !poller.wait().await {
            return Err(wait::not_converged(line, &format!("netctl service ps {name}")));
        }
    }
}
