//! Waits until a service's tasks are ready, and stay so.

use std::time::Duration;

use model::{ApiError, Code, Name};
use tokio::time::Instant;

use super::{
    Poller, Required, ServiceProgress, format_seconds, job, judge_service, not_converged, poller::MAX_POLL_INTERVAL,
    read_service_and_tasks,
};
use crate::{
    context::{Context, WaitArgs},
    crash_loop::{Stability, WatchedTasks},
    progress::Progress,
};

/// Waits until a service has all its requested backends. Replicas that wait for a dead node and are not `required`
/// only cause a warning.
///
/// # Errors
/// [`Code::NotConverged`] if none is ready in time, [`Code::Degraded`] if only some are.
pub(crate) async fn service_ready(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    poll_service(cx, args, name, required, progress, None).await
}

/// Like [`service_ready`], but new tasks must also survive the service's update monitoring period.
///
/// # Errors
/// Also [`Code::NotConverged`] if ready tasks exit.
pub(crate) async fn service_steady(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    poll_service(cx, args, name, required, progress, Some(WatchedTasks::default())).await
}

/// Polls a service until it is ready. With `watched`, its new tasks must also stay up.
async fn poll_service(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    required: Required,
    progress: &mut Progress,
    mut watched: Option<WatchedTasks>,
) -> Result<ServiceProgress, ApiError> {
    let mut poller = Poller::new(args.timeout);
    loop {
        let poll = async {
            let (service, tasks) = read_service_and_tasks(cx, name).await?;
            let stability = watched
                .as_mut()
                .map(|watched| watched.record(Instant::now(), &service, &tasks));
            let readiness = judge_service(cx, service, &tasks, required, progress).await?;
            Ok::<_, ApiError>((readiness, stability.unwrap_or(Stability::Stable)))
        };
        let polled = poll.await;
        let timeout_error = match polled {
            Ok((readiness, _)) if readiness.job => {
                return job::until_completed(cx, args, name, required, progress).await;
            }
            Ok((
                _,
                Stability::Crashing {
                    why,
                    exited_successfully,
                },
            )) => {
                return Err(crash_loop_error(name, &why, exited_successfully));
            }
            Ok((readiness, Stability::Stable)) if readiness.done => return Ok(readiness),
            Ok((readiness, Stability::Watching(left))) if readiness.done => {
                let seconds = left.as_secs_f64().ceil();
                progress.set_status(&format!(
                    "{name}: {} of {} ready, watched for {seconds} s",
                    readiness.ready, readiness.wanted
                ));
                // The tasks were ready in time, so the timeout must not cut their monitoring period short.
                poller.grant(left + MAX_POLL_INTERVAL);
                not_ready_error(name, poller.waited(), &readiness)
            }
            Ok((readiness, _)) if readiness.hopeless => return Err(not_ready_error(name, poller.waited(), &readiness)),
            Ok((readiness, _)) => {
                let mut line = format!("{name}: {} of {} ready", readiness.ready, readiness.wanted);
                if let Some(first) = readiness.lag.first() {
                    line.push_str(&format!(" ({first})"));
                }
                progress.set_status(&line);
                not_ready_error(name, poller.waited(), &readiness)
            }
            Err(e) if e.retryable => {
                progress.set_status(&format!("{name}: {}", e.message));
                not_converged(e.message, "netctl status")
            }
            Err(e) => return Err(e),
        };
        if !poller.wait().await {
            return Err(timeout_error);
        }
    }
}

fn crash_loop_error(name: &Name, why: &str, exited_successfully: bool) -> ApiError {
    // A task that exits with 0 restarts too, unless its restart condition says otherwise.
    let hint = if exited_successfully {
        format!("netctl service update {name} --restart-condition on-failure")
    } else {
        format!("netctl service logs {name}")
    };
    not_converged(format!("the tasks of {name} keep exiting: {why}"), &hint)
}

pub(super) fn not_ready_error(name: &Name, waited: Duration, readiness: &ServiceProgress) -> ApiError {
    let mut message = if readiness.hopeless {
        format!("{name} is accepted, but not all of its ports answer")
    } else if readiness.ready >= readiness.wanted {
        format!(
            "{name} has {} of {} tasks ready, but its change is not finished after {}",
            readiness.ready,
            readiness.wanted,
            format_seconds(waited)
        )
    } else {
        format!(
            "{name} is accepted, but {} of {} is ready after {}",
            readiness.ready,
            readiness.wanted,
            format_seconds(waited)
        )
    };

    for line in &readiness.lag {
        message.push_str("\n  ");
        message.push_str(line);
    }

    let code = if readiness.ready > 0 {
        Code::Degraded
    } else {
        Code::NotConverged
    };
    ApiError::new(code, message, format!("netctl service ps {name}"))
}
