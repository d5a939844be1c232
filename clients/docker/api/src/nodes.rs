//! The handlers of `/nodes`. Reads come from the in-memory mirror of the cluster, and writes go to netd.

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
    let nodes = cluster.nodes.values().filter(|info| node::matches(info, &filters));
    Ok(Response::ok(
        &nodes.map(|info| node::to_docker(info, &tls)).collect::<Vec<_>>(),
    ))
}

pub(crate) async fn inspect(api: &Api, name: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    // The index by id avoids a scan of all nodes.
    let info = match cluster.node_by_id(name) {
        Some(info) => info,
        None => node::find(cluster.nodes.values(), name)?,
    };
    let tls = match api.tls_info.get(|read_at| read_at.elapsed() < TLS_INFO_LIFETIME) {
        Some(tls) => tls,
        None => api.tls_info.set(Instant::now(), tls_info(&swarm::view(api).await?)),
    };
    Ok(Response::ok(&node::to_docker(info, &tls)))
}

/// Replaces a node's `Spec`. A new role takes a second request to netd.
pub(crate) async fn update(api: &Api, mut request: Request, name: &str) -> Answer {
    api.mirror.manager().await?;
    let version = parse_version("node", request.query.text("version"))?;
    // The client may have read the node on another manager.
    let cluster = api.mirror.sync(&[Kind::Nodes]).await;
    let info = node::find(cluster.nodes.values(), name)?;
    let (change, role) = node::from_docker(info, &request.json().await?)?;

    if version != info.meta.version {
        return Err(Error::out_of_sequence());
    }
    if role == Role::Worker && cluster.managers().all(|manager| manager.id == info.id) {
        return Err(Error::failed_precondition(
            "attempting to demote the last manager of the swarm",
        ));
    }

    let path = format!("/v1/nodes/@{}", info.id.0);
    let netd = api.netd.with_header("If-Match", &format!("\"{version}\""));
    let mut result = netd.post::<ChangeAnswer>(&path, &change).await.map(drop);
    if result.is_ok() && role != info.role {
        let change = RoleChange { role, force: false };
        result = api
            .netd
            .post::<RoleAnswer>(&format!("{path}/role"), &change)
            .await
            .map(drop);
    }

    // Catch up after a failure too, since the first of the two requests may have succeeded.
    api.mirror.sync(&[Kind::Nodes, Kind::Tasks]).await;
    result?;
    Ok(Response::empty(200))
}

/// Removes a worker. As in Swarm, this also succeeds once for a node that has already left.
pub(crate) async fn remove(api: &Api, request: Request, name: &str) -> Answer {
    api.mirror.manager().await?;
    let cluster = api.mirror.sync(&[Kind::Nodes]).await;
    let info = match node::find(cluster.nodes.values(), name) {
        Err(e) if e.status == 404 && api.departed.forget(name) => return Ok(Response::empty(200)),
        info => info?,
    };

    let id = &info.meta.id;
    let force = request.query.flag("force");
    if info.role == Role::Manager {
        return Err(Error::failed_precondition(format!(
            "node {id} is a cluster manager and is a member of the raft cluster. \
             It must be demoted to worker before removal"
        )));
    }
    if info.health == NodeHealth::Ready && !force {
        return Err(Error::failed_precondition(format!(
            "node {id} is not down and can't be removed"
        )));
    }

    let _: ChangeAnswer = api
        .netd
        .delete(&format!("/v1/nodes/@{}?force={force}", info.id.0))
        .await?;
    api.mirror.sync(&[Kind::Nodes, Kind::Tasks]).await;
    api.departed.forget(id);
    Ok(Response::empty(200))
}
