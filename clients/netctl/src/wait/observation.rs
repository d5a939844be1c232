//! Reads and evaluates a service once. The waits for services, jobs and dependencies repeat that.

use model::{
    ApiError, Name,
    api::{ServiceView, TaskView},
};

use super::{Required, ServiceProgress, dead_nodes, note_once, readiness::progress_on_living_nodes};
use crate::{context::Context, progress::Progress};

pub(crate) async fn read_service_and_tasks(
    cx: &Context,
    name: &Name,
) -> Result<(ServiceView, Vec<TaskView>), ApiError> {
    let service: ServiceView = cx.client.get(&format!("/v1/services/{name}")).await?;
    let tasks: Vec<TaskView> = cx.client.get(&format!("/v1/services/{name}/tasks")).await?;
    Ok((service, tasks))
}

/// Evaluates one poll of a service. If it is done without some replicas, warns of those.
pub(crate) async fn judge_service(
    cx: &Context,
    service: ServiceView,
    tasks: &[TaskView],
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    let name = service.name.clone();
    let excused = dead_nodes::find_excused(cx, &service, required).await?;
    let readiness = progress_on_living_nodes(service, tasks, excused.as_ref());
    if readiness.done
        && let Some(excused) = &excused
    {
        note_once(&dead_nodes::warning(&name, readiness.wanted, excused), progress);
    }
    Ok(readiness)
}
