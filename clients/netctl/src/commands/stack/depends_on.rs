//! Holds back a service until those that it depends on meet their conditions.

use std::{collections::BTreeSet, time::Duration};

use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{ServiceInfo, TaskState, TaskView},
    intent::RolloutState,
};
use netd_compose::Condition;

use super::plan::PlannedService;
use crate::{
    Run,
    context::{Context, WaitArgs},
    progress::Progress,
    wait::{self, Poller, RolloutTarget},
};

/// The conditions that a deployment has seen met.
#[derive(Default)]
pub(super) struct Conditions(BTreeSet<(Name, Condition)>);

impl Conditions {
    /// `deployed` has the services before this one. Returns a warning for each optional one that has failed.
    pub(super) async fn wait_for(
        &mut self,
        cx: &Context,
        args: &WaitArgs,
        planned: &PlannedService<'_>,
        deployed: &[ServiceInfo],
    ) -> Result<Vec<String>, ApiError> {
        let mut warnings = Vec::new();
        for info in deployed {
            let Some(dependency) = planned.dependency_on(&info.name) else {
                continue;
            };
            let key = (info.name.clone(), dependency.condition);
            if self.0.contains(&key) {
                continue;
            }
            let mut poller = Poller::new(args.timeout);
            match meet(cx, args, info, dependency.condition).await {
                Ok(()) => self.0.extend([key]),
                Err(e) if !dependency.required && !poller.was_interrupted().await => {
                    warnings.push(format!("goes on without {}: {}", info.name, e.message));
                }
                Err(e) => {
                    let message = format!("service {} depends on {}: {}", planned.name, info.name, e.message);
                    return Err(ApiError::new(Code::NotConverged, message, e.hint));
                }
            }
        }
        Ok(warnings)
    }
}

async fn meet(cx: &Context, args: &WaitArgs, info: &ServiceInfo, condition: Condition) -> Run {
    let progress = &mut Progress::new(cx.out);
    let args = &with_time_for_health(args, &info.service.spec);
    if condition == Condition::Started {
        return started(cx, args, info, progress).await;
    }
    rolled_out(cx, args, info, progress).await?;
    // For a job, this waits for its end.
    wait::service_ready(cx, args, &info.name, progress).await.map(drop)
}

/// Compose waits for as long as the health check may still pass.
pub(super) fn with_time_for_health(args: &WaitArgs, spec: &ServiceSpec) -> WaitArgs {
    let checks = spec.health.iter();
    let ms = checks.map(|check| check.start_period_ms + check.interval_ms * u64::from(check.retries));
    WaitArgs {
        timeout: args.timeout + Duration::from_millis(ms.sum()),
        ..*args
    }
}

pub(super) async fn rolled_out(cx: &Context, args: &WaitArgs, info: &ServiceInfo, progress: &mut Progress) -> Run {
    match info.service.rollout.as_ref().map(|rollout| rollout.state) {
        // A rollback that is complete already belongs to an earlier change.
        None | Some(RolloutState::RollbackCompleted) => Ok(()),
        Some(_) => wait::rolled_out(cx, args, &info.name, RolloutTarget::Update, progress).await,
    }
}

/// Waits for the first task of today's specification, whatever becomes of it.
async fn started(cx: &Context, args: &WaitArgs, info: &ServiceInfo, progress: &mut Progress) -> Run {
    let (name, mut poller) = (&info.name, Poller::new(args.timeout));
    let has_run = |task: &TaskView| {
        task.generation >= info.service.generation
            && matches!(task.state, TaskState::Running | TaskState::Complete | TaskState::Failed)
    };
    loop {
        let lag = match wait::read_service_and_tasks(cx, name).await {
            Ok((view, tasks)) => {
                let seen = wait::service_progress(&view, &tasks);
                let is_settled = seen.done && wait::rollout_progress(&view, RolloutTarget::Rollback).done;
                if is_settled || tasks.iter().any(has_run) {
                    return Ok(());
                }
                seen.lag
            }
            Err(e) if e.retryable => vec![e.message],
            Err(e) => return Err(e),
        };
        let line = [vec![format!("{name} has not started")], lag].concat().join("; ");
        progress.say(&line);
        if !poller.wait().await {
            return Err(wait::not_converged(line, &format!("netctl service ps {name}")));
        }
    }
}
