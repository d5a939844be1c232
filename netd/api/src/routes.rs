//! The table of routes, each with the node that answers it.

use axum::{
    Router,
    extract::DefaultBodyLimit,
    middleware::from_fn_with_state,
    routing::{MethodRouter, delete, get, post, put},
};
use netd_manager::leader_client::{COMMAND_PATH, SETTLED_PATH};

use crate::{
    ApiState,
    answer::{self, MAX_BODY, MAX_RESTORE},
    cluster, endpoints, internal,
    leader_route::{
        self, Access,
        AnsweredBy::{self, AnyManager, Here, Leader, Read, Reports},
    },
    networks, nodes, placement, ports, services, settings, status,
    stream_query::{STUCK, TROUBLE},
    tasks, watch,
};

type Route = (&'static str, AnsweredBy, MethodRouter<ApiState>);

fn on_socket() -> Vec<Route> {
    vec![
        ("/v1/healthz", Here, get(status::healthz)),
        ("/v1/readyz", Here, get(status::readyz)),
        ("/v1/status", Here, get(status::status)),
        ("/v1/convergence", Reports, get(status::convergence)),
        ("/v1/cluster/init", Here, post(cluster::init)),
        ("/v1/cluster/join", Here, post(cluster::join)),
        ("/v1/cluster/leave", Here, post(cluster::leave)),
        ("/v1/cluster/members", AnyManager, get(cluster::members)),
        ("/v1/cluster/token", Read, get(cluster::token)),
        ("/v1/cluster/token", Leader, post(cluster::rotate_token)),
        ("/v1/cluster/renew", Here, post(cluster::renew)),
        ("/v1/cluster/custody", Leader, get(cluster::custody)),
        ("/v1/cluster/ca/rotate", Leader, post(cluster::rotate_ca)),
        ("/v1/cluster/unlock", Here, post(cluster::unlock)),
        ("/v1/cluster/unlock-key", Read, get(cluster::unlock_key)),
        ("/v1/cluster/unlock-key", Leader, post(cluster::rotate_unlock_key)),
        ("/v1/cluster/quorum", AnyManager, get(cluster::quorum)),
        ("/v1/cluster/transfer", Leader, post(cluster::transfer)),
        ("/v1/cluster/recover", Here, post(cluster::recover)),
        ("/v1/cluster/backup", Leader, post(cluster::backup)),
        (
            "/v1/cluster/restore",
            Here,
            post(cluster::restore).layer(DefaultBodyLimit::max(MAX_RESTORE)),
        ),
        ("/v1/discover", Here, post(cluster::discover)),
        ("/v1/cluster", Read, get(settings::inspect)),
        ("/v1/cluster/update", Leader, post(settings::update)),
        ("/v1/nodes", Read, get(nodes::list)),
        ("/v1/nodes/{id}", Read, get(nodes::one)),
        ("/v1/nodes/{id}", Leader, post(nodes::update)),
        ("/v1/nodes/{id}", Leader, delete(nodes::remove)),
        ("/v1/nodes/{id}/role", Leader, post(nodes::role)),
        ("/v1/nodes/{id}/tasks", Reports, get(tasks::on)),
        ("/v1/networks", Read, get(networks::list)),
        ("/v1/networks/{name}", Leader, put(networks::create)),
        ("/v1/networks/{name}", Read, get(networks::one)),
        ("/v1/networks/{name}", Leader, delete(networks::remove)),
        ("/v1/services", Read, get(services::list)),
        ("/v1/services/{name}", Leader, put(services::create)),
        ("/v1/services/{name}", Read, get(services::one)),
        ("/v1/services/{name}", Leader, delete(services::remove)),
        ("/v1/services/{name}/scale", Leader, post(services::scale)),
        ("/v1/services/{name}/update", Leader, post(services::update)),
        ("/v1/services/{name}/rollback", Leader, post(services::rollback)),
        ("/v1/services/{name}/rebalance", Leader, post(placement::rebalance)),
        ("/v1/services/{name}/preview", Leader, post(placement::preview)),
        ("/v1/services/{name}/tasks", Reports, get(services::tasks)),
        ("/v1/services/{name}/ending", Read, get(services::ending)),
        ("/v1/services/{name}/logs", Reports, post(services::logs)),
        ("/v1/publish", Leader, post(ports::publish)),
        ("/v1/unpublish", Leader, post(ports::unpublish)),
        ("/v1/watch", Here, get(watch::watch)),
        ("/v1/tasks", Reports, get(tasks::list)),
        ("/v1/tasks/{id}", Reports, get(tasks::one)),
        ("/v1/tasks/{id}/logs", Reports, post(tasks::logs)),
        ("/v1/tasks/{id}/status", Here, put(watch::task_status)),
        ("/v1/endpoints", Here, get(endpoints::list)),
        ("/v1/endpoints/{id}", Here, put(endpoints::attach)),
        ("/v1/endpoints/{id}", Here, get(endpoints::one)),
        ("/v1/endpoints/{id}", Here, delete(endpoints::detach)),
        ("/v1/endpoints/{id}/drain", Here, post(endpoints::drain)),
    ]
}

fn between_nodes() -> Vec<Route> {
    vec![
        (
            COMMAND_PATH,
            Leader,
            post(internal::command).layer(DefaultBodyLimit::max(internal::MAX)),
        ),
        (SETTLED_PATH, Leader, get(internal::settled)),
        (STUCK.1, Reports, get(internal::stuck)),
        (TROUBLE.1, Reports, get(internal::task_trouble)),
    ]
}

/// The one router, for the socket and for other nodes.
pub fn router(daemon: ApiState) -> Router {
    let mut router = Router::new();
    for (routes, on_socket) in [(on_socket(), true), (between_nodes(), false)] {
        for (path, by, handler) in routes {
            let road = from_fn_with_state((daemon.clone(), Access { path, by, on_socket }), leader_route::route);
            router = router.route(path, handler.route_layer(road));
        }
    }
    router
        .fallback(answer::unknown_path)
        .method_not_allowed_fallback(answer::wrong_method)
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(daemon)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker's stream reaches these routes. None may change anything or show a secret.
    #[test]
    fn workers_may_ask_for_these_routes_only() {
        let all = on_socket().into_iter().chain(between_nodes());
        let open: Vec<&str> = all
            .filter(|(_, by, _)| matches!(by, AnyManager | Reports))
            .map(|(path, ..)| path)
            .collect();
        assert_eq!(
            open,
            [
                "/v1/convergence",
                "/v1/cluster/members",
                "/v1/cluster/quorum",
                "/v1/nodes/{id}/tasks",
                "/v1/services/{name}/tasks",
                "/v1/services/{name}/logs",
                "/v1/tasks",
                "/v1/tasks/{id}",
                "/v1/tasks/{id}/logs",
                STUCK.1,
                TROUBLE.1
            ]
        );
    }
}
