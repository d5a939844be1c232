//! Reads and evaluates a service once. The waits for services, jobs and dependencies repeat that.

use model::{
    ApiError, Name,
    api::{ServiceView, TaskView},
};

use super::{
    Required, ServiceProgress, dead_nodes, note_once,
    readiness::{has_leftovers, progress_on_living_nodes, remove_leftovers},
    stale_nodes::read_stale_nodes,
};
use crate::{context::Context, progress::Progress};

pub(crate) async fn read_service_and_tasks(
    cx: &Context,
    name: &Name,
) -> Result<(ServiceView, Vec<TaskView>), ApiError> {
    let service: ServiceView = cx.client.get(&format!("/v1/services/{name}")).await?;
    let tasks: Vec<TaskView> = cx.client.get(&format!("/v1/services/{name}/tasks")).await?;
    Ok((service, tasks))
}

/// Evaluates one poll of a service. Names the tasks that a node without netd cannot stop, instead of waiting for them.
pub(crate) async fn judge_service(
    cx: &Context,
    mut service: ServiceView,
    tasks: &[TaskView],
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    // Whoever scales to 0 may go on to change the service's files, so that succeeds only once no task runs.
    if service.wanted == 0 || !has_leftovers(&service, tasks) {
        return judge_replicas(cx, service, tasks, required, progress).await;
    }

    let mut tasks = tasks.to_vec();
    let mut notes = Vec::new();
    for node in read_stale_nodes(cx).await {
        for task in remove_leftovers(&mut service, &mut tasks, node.id) {
            notes.push(format!(
                "note: {task} may still run on {}, whose netd does not answer",
                node.hostname
            ));
        }
    }

    let readiness = judge_replicas(cx, service, &tasks, required, progress).await?;
    if readiness.done {
        for note in notes {
            note_once(&note, progress);
        }
    }
    Ok(readiness)
}

/// Compares a service with its requested state, and names the replicas that wait for dead nodes.
async fn judge_replicas(
    cx: &Context,
    service: ServiceView,
    tasks: &[TaskView],
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    let name = service.name.clone();
    let awaited = match service.service.problem {
        Some(_) if required != Required::All => dead_nodes::awaited_nodes(cx, &name).await?,
        _ => None,
    };
    let Some(awaited) = awaited else {
        return Ok(progress_on_living_nodes(service, tasks, None));
    };

    let is_excused = required.excuses(&service.service.spec, &awaited);
    let readiness = progress_on_living_nodes(service, tasks, is_excused.then_some(&awaited));
    let lack = dead_nodes::describe_awaited(&name, readiness.wanted, &awaited);
    if readiness.done {
        note_once(&format!("warning: {lack}"), progress);
    } else if !is_excused {
        // The wait goes on, since a script must still succeed if the node only reboots.
        note_once(
            &format!("note: {lack}; its change is stored, and applies then even if you end this wait"),
            progress,
        );
    }
    Ok(readiness)
}
