//! `/tasks`.

use netd_swarm::{
    Filters,
    task::{FILTERS, Tasks},
};

use crate::{
    api::Api,
    http::{Answer, Request, Response},
    mirror::Cluster,
};

pub(crate) fn of(cluster: &Cluster) -> Tasks<'_> {
    Tasks {
        services: &cluster.services,
        nodes: &cluster.nodes,
        networks: &cluster.networks,
        histories: &cluster.tasks,
        jobs: &cluster.jobs,
    }
}

pub(crate) async fn list(api: &Api, request: Request) -> Answer {
    let cluster = api.mirror.manager().await?;
    let filters = Filters::parse(request.query.text("filters"), FILTERS)?;
    let tasks = of(&cluster).select(&filters)?;
    let removed = api.removed.tasks(&cluster, &filters)?;
    Ok(Response::bytes(
        200,
        "application/json",
        of(&cluster).to_docker_list(&tasks, &removed, &*cluster),
    ))
}

pub(crate) async fn inspect(api: &Api, term: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    let task = of(&cluster).find(term)?;
    Ok(Response::ok(&of(&cluster).to_docker(&task, &*cluster)))
}
