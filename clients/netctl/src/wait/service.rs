//! Polls a service until its [`Wait`] ends.

use model::{ApiError, Name, api::ServiceView};
use netd_deployments::waits::{Observation, Remark, Until, Verdict, Wait};

use super::{
    Poller, Required, RolloutTarget, ServiceProgress, not_converged, note_once, stale_nodes::read_stale_nodes,
};
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    progress::Progress,
};

/// The tasks of a larger service are too costly to list at every poll of a rollout.
const MAX_LISTED_TASKS: u32 = 200;

/// Waits until a service has all its requested backends. Replicas that wait for a dead node and are not `required`
/// only cause a warning.
pub(crate) async fn service_ready(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    poll_service(cx, args, name, Until::Ready, required, progress).await
}

/// Like [`service_ready`], but new tasks must also survive the service's update monitoring period.
pub(crate) async fn service_steady(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    poll_service(cx, args, name, Until::Steady, required, progress).await
}

/// Waits until a rollout ends. Fails with the reason if it pauses, rolls back or stalls.
pub(crate) async fn rolled_out(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    target: RolloutTarget,
    progress: &mut Progress,
) -> CommandResult {
    let until = Until::RolledOut(target);
    poll_service(cx, args, name, until, Required::All, progress).await?;
    Ok(())
}

async fn poll_service(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    until: Until,
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    let mut wait = Wait::new(until, required, args.timeout);
    let mut poller = Poller::new(args.timeout);
    loop {
        let verdict = match observe(cx, name, until, required).await {
            Ok(observed) => wait.poll(poller.waited(), observed),
            Err(e) if e.retryable => Verdict::Pending {
                line: format!("{name}: {}", e.message),
                error: not_converged(e.message, "netctl status"),
            },
            Err(e) => return Err(e),
        };
        for remark in wait.remarks.drain(..) {
            let line = match remark {
                Remark::Note(text) => format!("note: {text}"),
                Remark::Warning(text) => format!("warning: {text}"),
            };
            note_once(&line, progress);
        }

        match verdict {
            Verdict::Reached(tasks) => return Ok(tasks),
            Verdict::Failed(error) => return Err(error),
            Verdict::Pending { line, error } => {
                progress.set_status(&line);
                poller.postpone(wait.deadline());
                if !poller.wait().await {
                    return Err(error);
                }
            }
        }
    }
}

/// Reads those facts about a service that matter to the wait.
async fn observe(cx: &Context, name: &Name, until: Until, required: Required) -> Result<Observation, ApiError> {
    let path = format!("/v1/services/{name}");
    let service: ServiceView = cx.client.get(&path).await?;
    let tasks = match until {
        // Without the tasks, which only the leader knows, the count includes the batch that has begun.
        Until::RolledOut(_) if service.wanted > MAX_LISTED_TASKS => Vec::new(),
        Until::RolledOut(_) => cx.tasks_of(name).await.unwrap_or_default(),
        _ => cx.tasks_of(name).await?,
    };

    let mut observed = Observation {
        service,
        tasks,
        awaited: Default::default(),
        stale_nodes: Vec::new(),
    };
    if observed.service.service.problem.is_some() && required != Required::All {
        observed.awaited = cx.client.get(&format!("{path}/awaited-nodes")).await?;
    }
    if !matches!(until, Until::RolledOut(_)) && observed.needs_stale_nodes() {
        observed.stale_nodes = read_stale_nodes(cx).await;
    }
    Ok(observed)
}
