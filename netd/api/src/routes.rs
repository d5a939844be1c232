//! The table of routes.

use axum::{
    Router,
    routing::{get, post, put},
};
use netd_manager::leader_client::{COMMAND_PATH, SETTLED_PATH};

use crate::{
    ApiState,
    answer::{self, MAX_BODY, MAX_RESTORE},
    endpoints,
    internal::{self, MAX},
    leader_route, networks, nodes, placement, ports, services, settings, status, tasks, watch,
};

/// All paths.
pub fn router(daemon: ApiState) -> Router {
    Router::new()
        .route("/v1/healthz", get(status::healthz))
        .route("/v1/readyz", get(status::readyz))
        .route("/v1/status", get(status::status))
        .route("/v1/convergence", get(status::convergence))
        .route("/v1/cluster/init", post(crate::cluster::init))
        .route("/v1/cluster/join", post(crate::cluster::join))
        .route("/v1/cluster/leave", post(crate::cluster::leave))
        .route("/v1/cluster/members", get(crate::cluster::members))
        .route(
            "/v1/cluster/token",
            get(crate::cluster::token).post(crate::cluster::rotate_token),
        )
        .route("/v1/cluster/renew", post(crate::cluster::renew))
        .route("/v1/cluster/custody", get(crate::cluster::custody))
        .route("/v1/cluster/ca/rotate", post(crate::cluster::rotate_ca))
        .route("/v1/cluster/unlock", post(crate::cluster::unlock))
        .route(
            "/v1/cluster/unlock-key",
            get(crate::cluster::unlock_key).post(crate::cluster::rotate_unlock_key),
        )
        .route("/v1/cluster/quorum", get(crate::cluster::quorum))
        .route("/v1/cluster/transfer", post(crate::cluster::transfer))
        .route("/v1/cluster/recover", post(crate::cluster::recover))
        .route("/v1/cluster/backup", post(crate::cluster::backup))
        .route(
            "/v1/cluster/restore",
            post(crate::cluster::restore).layer(axum::extract::DefaultBodyLimit::max(MAX_RESTORE)),
        )
        .route("/v1/discover", post(crate::cluster::discover))
        .route("/v1/cluster", get(settings::inspect))
        .route("/v1/cluster/update", post(settings::update))
        .route("/v1/nodes", get(nodes::list))
        .route(
            "/v1/nodes/{id}",
            get(nodes::one).post(nodes::update).delete(nodes::remove),
        )
        .route("/v1/nodes/{id}/role", post(nodes::role))
        .route("/v1/nodes/{id}/tasks", get(tasks::on))
        .route("/v1/networks", get(networks::list))
        .route(
            "/v1/networks/{name}",
            put(networks::create).get(networks::one).delete(networks::remove),
        )
        .route("/v1/services", get(services::list))
        .route(
            "/v1/services/{name}",
            put(services::create).get(services::one).delete(services::remove),
        )
        .route("/v1/services/{name}/scale", post(services::scale))
        .route("/v1/services/{name}/update", post(services::update))
        .route("/v1/services/{name}/rollback", post(services::rollback))
        .route("/v1/services/{name}/rebalance", post(placement::rebalance))
        .route("/v1/services/{name}/preview", post(placement::preview))
        .route("/v1/services/{name}/tasks", get(services::tasks))
        .route("/v1/services/{name}/ending", get(services::ending))
        .route("/v1/services/{name}/logs", post(services::logs))
        .route("/v1/publish", post(ports::publish))
        .route("/v1/unpublish", post(ports::unpublish))
        .route("/v1/watch", get(watch::watch))
        .route("/v1/tasks", get(tasks::list))
        .route("/v1/tasks/{id}", get(tasks::one))
        .route("/v1/tasks/{id}/logs", post(tasks::logs))
        .route("/v1/tasks/{id}/status", put(watch::task_status))
        .route("/v1/endpoints", get(endpoints::list))
        .route(
            "/v1/endpoints/{id}",
            put(endpoints::attach).get(endpoints::one).delete(endpoints::detach),
        )
        .route("/v1/endpoints/{id}/drain", post(endpoints::drain))
        .route(
            COMMAND_PATH,
            post(internal::command).layer(axum::extract::DefaultBodyLimit::max(MAX)),
        )
        .route(SETTLED_PATH, get(internal::settled))
        .fallback(answer::unknown_path)
        .method_not_allowed_fallback(answer::wrong_method)
        .layer(axum::extract::DefaultBodyLimit::max(MAX_BODY))
        .layer(axum::middleware::from_fn_with_state(
            daemon.clone(),
            leader_route::route,
        ))
        .with_state(daemon)
}
