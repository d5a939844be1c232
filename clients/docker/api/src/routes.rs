//! The route table of Docker's API. A request without a route of its own is forwarded to the local dockerd.

use model::api::FileKind::{Config, Secret};
use netd_swarm::Error;

use crate::{
    api::Api,
    events, files,
    http::{Answer, Request, Response, Version},
    logs, membership, networks, nodes, older_engine, services, swarm, system, tasks, volume_prune,
};

/// Handles one request. Errors become responses in dockerd's format.
pub(crate) async fn answer(api: &Api, request: Request) -> Response {
    let oldest = older_engine::oldest_accepted(&request);
    let mut response = match refuse_version(&request) {
        Some(refusal) => refusal,
        None => route(api, request).await.unwrap_or_else(Response::from),
    };
    system::add_headers(api, oldest, &mut response);
    response
}

async fn route(api: &Api, request: Request) -> Answer {
    let method = request.method.clone();
    let segments = request.segments();
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    match (method.as_str(), segments.as_slice()) {
        ("GET" | "HEAD", ["_ping"]) => system::ping(api).await,
        ("GET", ["version"]) => system::version(api, request).await,
        ("GET", ["info"]) => system::info(api, request).await,
        ("GET", ["events"]) => events::stream(api, request).await,

        ("GET", ["swarm"]) => swarm::inspect(api).await,
        ("POST", ["swarm", "update"]) => swarm::update(api, request).await,
        ("GET", ["swarm", "unlockkey"]) => swarm::unlock_key(api).await,
        ("POST", ["swarm", "init"]) => membership::init(api, request).await,
        ("POST", ["swarm", "join"]) => membership::join(api, request).await,
        ("POST", ["swarm", "leave"]) => membership::leave(api, request).await,
        ("POST", ["swarm", "unlock"]) => membership::unlock(api, request).await,

        ("GET", ["nodes"]) => nodes::list(api, request).await,
        ("GET", ["nodes", name]) => nodes::inspect(api, name).await,
        ("POST", ["nodes", name, "update"]) => nodes::update(api, request, name).await,
        ("DELETE", ["nodes", name]) => nodes::remove(api, request, name).await,

        ("GET", ["networks"] | ["networks", ""]) => networks::read::list(api, request).await,
        ("GET", ["networks", name]) => networks::read::inspect(api, request, name).await,
        ("POST", ["networks", "create"]) => networks::write::create(api, request).await,
        ("POST", ["networks", "prune"]) => networks::write::prune(api, request).await,
        ("DELETE", ["networks", name]) => networks::write::remove(api, request, name).await,
        ("POST", ["networks", name, "connect"]) => networks::joining::connect(api, request, name).await,
        ("POST", ["networks", name, "disconnect"]) => networks::joining::disconnect(api, request, name).await,

        ("POST", ["containers", "create"]) => networks::joining::create_container(api, request).await,
        ("POST", ["containers", name, "start" | "restart"]) => {
            networks::joining::start_container(api, request, name).await
        }
        ("GET", ["containers", "json"]) => networks::containers::list(api, request).await,
        ("GET", ["containers", _, "json"]) => networks::containers::inspect(api, request).await,
        ("GET", ["containers", name, "stats"]) => networks::traffic::stats(api, request, name).await,

        ("POST", ["volumes", "prune"]) => volume_prune::prune(api, request).await,

        ("GET", ["services"]) => services::list(api, request).await,
        ("POST", ["services", "create"]) => services::create(api, request).await,
        ("GET", ["services", name]) => services::inspect(api, request, name).await,
        ("POST", ["services", name, "update"]) => services::update(api, request, name).await,
        ("DELETE", ["services", name]) => services::remove(api, name).await,
        ("GET", ["services", name, "logs"]) => logs::of_service(api, request, name).await,

        ("GET", ["tasks"]) => tasks::list(api, request).await,
        ("GET", ["tasks", name]) => tasks::inspect(api, name).await,
        ("GET", ["tasks", name, "logs"]) => logs::of_task(api, request, name).await,

        ("GET", ["secrets"]) => files::list(api, Secret, request).await,
        ("POST", ["secrets", "create"]) => files::create(api, Secret, request).await,
        ("GET", ["secrets", name]) => files::inspect(api, Secret, name).await,
        ("POST", ["secrets", name, "update"]) => files::update(api, Secret, request, name).await,
        ("DELETE", ["secrets", name]) => files::remove(api, Secret, name).await,

        ("GET", ["configs"]) => files::list(api, Config, request).await,
        ("POST", ["configs", "create"]) => files::create(api, Config, request).await,
        ("GET", ["configs", name]) => files::inspect(api, Config, name).await,
        ("POST", ["configs", name, "update"]) => files::update(api, Config, request, name).await,
        ("DELETE", ["configs", name]) => files::remove(api, Config, name).await,

        // dockerd may be in a swarm of its own, which must stay out of reach.
        (_, ["swarm" | "nodes" | "services" | "tasks" | "secrets" | "configs", ..]) => {
            Err(Error::new(404, "page not found"))
        }
        _ => api.dockerd.forward(request).await,
    }
}

/// Returns the error response for a malformed or unsupported API version, or `None` if the request may go on.
fn refuse_version(request: &Request) -> Option<Response> {
    // A valid version has already been taken out of the path. Any other must not be forwarded: dockerd takes any digits
    // and dots for a version, and would serve its own swarm below them.
    if let Some(text) = request.segments().first().and_then(|first| first.strip_prefix('v'))
        && text.chars().all(|c| c.is_ascii_digit() || c == '.')
    {
        let text = format!("invalid API version {text:?}; use one like {}", Version::NEWEST);
        return Some(Error::invalid(text).into());
    }

    let version = request.version?;
    let oldest = Version::OLDEST;
    let newest = Version::NEWEST;
    if version < oldest {
        // These clients read no errors in JSON.
        let text = format!(
            "client version {version} is too old. Minimum supported API version is {oldest}, \
             please upgrade your client to a newer version\n"
        );
        return Some(Response::bytes(400, "text/plain; charset=utf-8", text));
    }
    if version > newest {
        let text = format!("client version {version} is too new. Maximum supported API version is {newest}");
        return Some(Error::invalid(text).into());
    }
    None
}
