//! `/nodes`

use std::time::{Duration, Instant};

use model::{
    api::{ChangeAnswer, NodeHealth, RoleAnswer, RoleChange},
    intent::Role,
};
use netd_swarm::{Error, Filters, cluster::tls_info, node, parse_version};

use crate::{
    api::Api,
    http::{Answer, Request, Response},
    mirror::Kind,
    swarm,
};

/// Traefik inspects the node of every task. Those requests share one reading of the CA for this long.
const TLS_INFO_LIFETIME: Duration = Duration::from_millis(200);

pub(crate) async fn list(api: &Api, request: Request) -> Answer {
    let cluster = api.mirror.manager().await?;
    let filters = Filters::parse(request.query.text("filters"), node::FILTERS)?;
    node::check_filters(&filters)?;
    let tls = tls_info(&swarm::view(api).await?);
    let nodes = cluster.nodes.values().filter(|n| node::matches(n, &filters));
    Ok(Response::ok(
        &nodes.map(|n| node::to_docker(n, &tls)).collect::<Vec<_>>(),
    ))
}

pub(crate) async fn inspect(api: &Api, name: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    let found = cluster
        .node_by_id(name)
        .map_or_else(|| node::find(cluster.nodes.values(), name), Ok)?;
    let tls = match api.tls_info.get(|read| read.elapsed() < TLS_INFO_LIFETIME) {
        Some(tls) => tls,
        None => api.tls_info.set(Instant::now(), tls_info(&swarm::view(api).await?)),
    };
    Ok(Response::ok(&node::to_docker(found, &tls)))
}

pub(crate) async fn update(api: &Api, mut request: Request, name: &str) -> Answer {
    api.mirror.manager().await?;
    let version = parse_version("node", request.query.text("version"))?;
    // The client may have read the node on another manager.
    let cluster = api.mirror.sync(&[Kind::Nodes]).await;
    let found = node::find(cluster.nodes.values(), name)?;
    let (change, role) = node::from_docker(found, &request.json().await?)?;
    if version != found.meta.version {
        return Err(Error::out_of_sequence());
    }
    if role == Role::Worker && cluster.managers().all(|manager| manager.id == found.id) {
        return Err(Error::failed_precondition(
            "attempting to demote the last manager of the swarm",
        ));
    }
    let path = format!("/v1/nodes/@{}", found.id.0);
    let netd = api.netd.with_header("If-Match", &format!("\"{version}\""));
    let mut changed = netd.post::<ChangeAnswer>(&path, &change).await.map(drop);
    if changed.is_ok() && role != found.role {
        let change = RoleChange { role, force: false };
        changed = api
            .netd
            .post::<RoleAnswer>(&format!("{path}/role"), &change)
            .await
            .map(drop);
    }
    api.mirror.sync(&[Kind::Nodes, Kind::Tasks]).await;
    changed?;
    Ok(Response::empty(200))
}

pub(crate) async fn remove(api: &Api, request: Request, name: &str) -> Answer {
    api.mirror.manager().await?;
    let cluster = api.mirror.sync(&[Kind::Nodes]).await;
    let found = match node::find(cluster.nodes.values(), name) {
        Err(e) if e.status == 404 && api.departed.forget(name) => return Ok(Response::empty(200)),
        found => found?,
    };
    let (id, force) = (&found.meta.id, request.query.flag("force"));
    if found.role == Role::Manager {
        return Err(Error::failed_precondition(format!(
            "node {id} is a cluster manager and is a member of the raft cluster. \
             It must be demoted to worker before removal"
        )));
    }
    if found.health == NodeHealth::Ready && !force {
        return Err(Error::failed_precondition(format!(
            "node {id} is not down and can't be removed"
        )));
    }
    let _: ChangeAnswer = api
        .netd
        .delete(&format!("/v1/nodes/@{}?force={force}", found.id.0))
        .await?;
    api.mirror.sync(&[Kind::Nodes, Kind::Tasks]).await;
    api.departed.forget(id);
    Ok(Response::empty(200))
}
