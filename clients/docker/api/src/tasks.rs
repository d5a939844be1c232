//! The handlers of `/tasks`, which read the in-memory mirror of the cluster.
//!
//! A task's status may carry a *notice* from netd, which says that the task has left its data behind on another node.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use model::{Name, api::LeftBehind};
use netd_swarm::{Filters, task::FILTERS};

use crate::{
    api::Api,
    http::{Answer, Request, Response},
};

/// How long netd's list of abandoned data is reused. A proxy asks for the tasks of every service at each poll.
const NOTICES_MAX_AGE: Duration = Duration::from_secs(1);

pub(crate) async fn list(api: &Api, request: Request) -> Answer {
    let cluster = api.mirror.manager().await?;
    let filters = Filters::parse(request.query.text("filters"), FILTERS)?;
    let notices = left_behind(api).await;

    // The list of a single service comes from a cache, unless it needs a notice, which cached lists lack.
    if let ([service], []) = (filters.values("service"), filters.values("node"))
        && !has_notice(&notices, &cluster.docker_tasks().service(service)?.name)
    {
        return Ok(Response::bytes(
            200,
            "application/json",
            api.tasks.get(&api.mirror, service, &filters)?,
        ));
    }

    let mut tasks = cluster.docker_tasks().select(&filters)?;
    for task in &mut tasks {
        task.add_notice(&notices);
    }
    let removed = api.removed.tasks(&cluster, &filters)?;
    Ok(Response::bytes(
        200,
        "application/json",
        cluster.docker_tasks().to_docker_list(&tasks, &removed, &*cluster),
    ))
}

pub(crate) async fn inspect(api: &Api, reference: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    let notices = left_behind(api).await;
    let mut task = cluster.docker_tasks().find(reference)?;
    task.add_notice(&notices);
    Ok(Response::ok(&cluster.docker_tasks().to_docker(&task, &*cluster)))
}

fn has_notice(notices: &[LeftBehind], service: &Name) -> bool {
    notices.iter().any(|notice| notice.service == *service)
}

/// Returns the notices about tasks that run without their data. While netd does not answer, returns the last ones.
async fn left_behind(api: &Api) -> Arc<[LeftBehind]> {
    if let Some(notices) = api.left_behind.get(|fetched_at| fetched_at.elapsed() < NOTICES_MAX_AGE) {
        return notices;
    }

    // The lists of tasks come from memory, and must not wait for a netd that is stopped or restarting.
    let answer = tokio::time::timeout(
        NOTICES_MAX_AGE,
        api.netd.get::<Vec<LeftBehind>>("/v1/volumes/left-behind"),
    )
    .await;
    let notices = match answer {
        Ok(Ok(notices)) => notices.into(),
        _ => api.left_behind.get(|_| true).unwrap_or_default(),
    };
    api.left_behind.set(Instant::now(), notices)
}
