//! `/tasks`.

use netd_swarm::{Filters, task::FILTERS};

use crate::{
    api::Api,
    http::{Answer, Request, Response},
};

pub(crate) async fn list(api: &Api, request: Request) -> Answer {
    let cluster = api.mirror.manager().await?;
    let filters = Filters::parse(request.query.text("filters"), FILTERS)?;
    if let ([service], []) = (filters.values("service"), filters.values("node")) {
        return Ok(Response::bytes(
            200,
            "application/json",
            api.tasks.get(&api.mirror, service, &filters)?,
        ));
    }
    let tasks = cluster.docker_tasks().select(&filters)?;
    let removed = api.removed.tasks(&cluster, &filters)?;
    Ok(Response::bytes(
        200,
        "application/json",
        cluster.docker_tasks().to_docker_list(&tasks, &removed, &*cluster),
    ))
}

pub(crate) async fn inspect(api: &Api, term: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    let task = cluster.docker_tasks().find(term)?;
    Ok(Response::ok(&cluster.docker_tasks().to_docker(&task, &*cluster)))
}
