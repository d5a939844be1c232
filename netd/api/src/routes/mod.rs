//! The table of routes, and the features that they offer.
//!
//! Each route declares the node that answers it and the role that it needs. A route of the leader also declares
//! whether the leader first confirms its lead; see [`Leadership`](crate::forward::change::Leadership).

mod openapi;
#[cfg(test)]
mod reference;
mod route;

use std::sync::Arc;

use axum::{
    Router,
    extract::{DefaultBodyLimit, State},
    middleware::from_fn_with_state,
    routing::{MethodRouter, get, post},
};
use model::api::{
    CallerRole::{Administer, Operate, Read},
    StackSpec, Version,
};
use netd_manager::leader_client::{COMMAND_PATH, SETTLED_PATH};

use self::route::{Route, route};
use crate::{
    ApiState, feed,
    forward::{
        change::Leadership::{Assumed, Confirmed, ConfirmedBySetting},
        leader_route::{
            Access,
            AnsweredBy::{self, AnyManager, Here, Leader, Reports, View},
        },
        stream_query::{STUCK_PATH, TASK_TROUBLE_PATH},
        worker_access,
    },
    handlers::{
        addresses, assignments, attachments, cluster, cluster_upgrade, datapath, deployments, diagnosis, doctor,
        encryption, endpoints, exec,
        files::{self, Configs, Secrets},
        flows, https, https_traffic, images, internal, networks, node_access, nodes, placement, policy, ports,
        problems, recovery, service_update, services, settings, stacks, status, streams, subnets, task_files,
        task_ports, tasks, trace,
        volumes::{copies, drain, moves, release, search},
        watch,
    },
    http::{
        answer::{self, Answer, MAX_RESTORE},
        signature::Signature,
    },
    metrics,
    pipeline::{
        audit,
        steps::{self, Steps},
        version,
    },
};

/// The features that `/v1/version` announces, grouped by the version of the API and the release that brought them.
/// Never remove one.
#[rustfmt::skip]
const FEATURES: &[(&str, &str, &[&str])] = &[
    ("1.1", "0.2", &[
        "openapi", "roles", "audit-log", "worker-forwarding", "if-match", "request-ids", "patch", "reasons", "paging",
        "watches", "events", "runners", "runner-status", "containers", "task-history", "exec", "trace", "streams",
        "node-header", "doctor", "proxies", "endpoint-health", "endpoint-weights", "sticky", "endpoint-aliases",
        "reservations", "docker-endpoints", "ephemeral-endpoints", "undrain", "take-ports", "secrets", "configs",
        "jobs", "flows", "metrics", "meta", "annotations", "network-labels", "service-aliases", "file-watches",
        "watch-revisions",
    ]),
    ("1.2", "0.3", &[
        "advertise", "addresses", "docker-networks", "ca-key", "endpoint-dns", "literal-aliases", "further-subnets",
        "prefer", "port-ranges", "attachments", "devices", "node-access", "fixed-addresses", "small-subnets",
        "encryption", "behind-nat",
    ]),
    ("1.3", "0.4", &[
        "upgrade", "behaviour", "volumes", "volume-moves", "cut-off", "recovery", "verdicts", "log-level", "datapath",
        "drain-delay", "read-metrics", "task-bytes", "https", "images", "policy", "status-summary",
    ]),
    ("1.4", "0.5", &[
        "stay-all", "gateway", "https-routes", "https-traffic", "site-update-order", "egress", "moved-addresses",
        "forward",
    ]),
    ("1.5", "0.6", &[
        "guards", "volume-release", "awaited-nodes", "problem-details", "stack-preview",
    ]),
    ("1.6", "0.7", &[
        "upgrade-preview", "stacks", "patch-create",
    ]),
];

/// Lists the public routes. The columns are: request, answering node, required role, handler and summary.
#[rustfmt::skip]
fn socket_routes() -> Vec<Route> {
    vec![
        route("GET /v1/version", Here, Read, versions, "Versions and features"),
        route("GET /v1/openapi.json", Here, Read, description, "The OpenAPI description"),
        route("GET /v1/healthz", Here, Read, status::healthz, "Whether netd is alive"),
        route("GET /v1/readyz", Here, Read, status::readyz, "Whether netd has applied its first plan"),
        route("GET /v1/status", Here, Read, status::status, "Everything that this node knows").on_any_node(),
        route("GET /v1/status/summary", Here, Read, status::summary,
            "The status without a large cluster's healthy backends"),
        route("GET /v1/convergence", Reports, Read, status::convergence, "The nodes that have a revision"),
        route("GET /v1/metrics", Here, Read, metrics::scrape, "This node's metrics, for Prometheus").on_any_node(),
        route("GET /v1/flows", Here, Read, flows::all, "Traffic counters of all nodes"),
        route("GET /v1/flows/local", Here, Read, flows::local, "Traffic counters of this node").on_any_node(),
        route("POST /v1/audit", Here, Administer, audit::record, "Add a line to the audit log, as root"),
        route("GET /v1/log-level", Here, Read, diagnosis::log_level, "The level of this node's log").on_any_node(),
        route("PUT /v1/log-level", Here, Administer, diagnosis::set_log_level, "Change the log level").on_any_node(),
        route("GET /v1/datapath", Here, Read, datapath::choice, "This node's data path, and why").on_any_node(),
        route("GET /v1/cluster/outages", Here, Read, diagnosis::outages, "Nodes that lack netd or netd-run"),
        route("GET /v1/cluster/bypassed-rules", Reports, Read, datapath::bypassed, "Forwarding rules of the hosts with eBPF"),
        route("GET /v1/collisions", Here, Read, datapath::collisions, "Outside machines in subnets").on_any_node(),
        route("GET /v1/cluster/collisions", Reports, Read, datapath::all_collisions, "All nodes' collisions"),
        route("GET /v1/doctor", Here, Read, doctor::examine, "Check the hosts and the network between them"),
        route("POST /v1/doctor/fix", Here, Administer, doctor::fix, "Apply the safe fixes on this node").on_any_node(),
        route("POST /v1/cluster/init", Here, Administer, cluster::init, "Start a cluster"),
        route("POST /v1/cluster/join", Here, Administer, cluster::join, "Join a cluster"),
        route("POST /v1/cluster/advertise", Here, Administer, cluster::advertise, "Change this node's address"),
        route("POST /v1/cluster/leave", Here, Administer, cluster::leave, "Leave the cluster"),
        route("GET /v1/cluster/members", AnyManager, Read, cluster::members, "Members and their votes"),
        route("GET /v1/cluster/token", View, Administer, cluster::token, "The token to join with"),
        route("POST /v1/cluster/token", Leader(Assumed), Administer, cluster::rotate_token, "Replace a token"),
        route("POST /v1/cluster/renew", Here, Administer, cluster::renew, "Renew the certificate with a token"),
        route("GET /v1/cluster/custody", Leader(Assumed), Read, cluster::custody, "State of the CA and the keys"),
        route("POST /v1/cluster/ca/rotate", Leader(Assumed), Administer, cluster::rotate_ca, "Replace the CA"),
        route("POST /v1/cluster/unlock", Here, Administer, cluster::unlock, "Unlock this manager"),
        route("GET /v1/cluster/unlock-key", View, Administer, cluster::unlock_key, "The unlock key"),
        route("POST /v1/cluster/unlock-key", Leader(Assumed), Administer, cluster::rotate_unlock_key,
            "Replace the unlock key"),
        route("GET /v1/cluster/quorum", AnyManager, Read, cluster::quorum, "Whether the managers can agree"),
        route("POST /v1/cluster/transfer", Leader(Confirmed), Administer, cluster::transfer, "Hand over the lead"),
        route("POST /v1/cluster/recover", Here, Administer, cluster::recover, "Continue as the only manager"),
        route("POST /v1/cluster/backup", Leader(Assumed), Administer, cluster::backup, "Make a backup"),
        route("POST /v1/cluster/restore", Here, Administer, cluster::restore, "Restore a backup")
            .body_limit(MAX_RESTORE),
        route("POST /v1/cluster/restore/preview", Here, Administer, recovery::preview, "Age and content of a backup")
            .body_limit(MAX_RESTORE),
        route("GET /v1/cluster/recovery", Here, Read, recovery::show, "What the last restore has found"),
        route("POST /v1/discover", Here, Administer, cluster::discover, "Look up managers in a registry"),
        route("GET /v1/cluster", View, Read, settings::inspect, "Settings of the cluster"),
        route("POST /v1/cluster/update", Leader(ConfirmedBySetting), Administer, settings::update, "Change settings"),
        route("GET /v1/cluster/upgrade", Here, Read, cluster_upgrade::inspect, "State of an upgrade").on_any_node(),
        route("GET /v1/cluster/upgrade/preview", Leader(Assumed), Read, cluster_upgrade::preview,
            "Who will notice the end of an upgrade"),
        route("POST /v1/cluster/upgrade", Leader(Confirmed), Administer, cluster_upgrade::finish, "Finish an upgrade"),
        route("GET /v1/cluster/encryption", Reports, Read, encryption::progress, "Progress of a switch of encryption"),
        route("GET /v1/encryption", Here, Read, encryption::local, "This node's encrypted tunnels").on_any_node(),
        route("POST /v1/trace", Here, Operate, trace::trace, "Send a probe and follow it"),
        route("POST /v1/trace/steps", Here, Operate, trace::step, "One node's part in a trace").on_any_node(),
        route("GET /v1/nodes", View, Read, nodes::list, "List nodes"),
        route("GET /v1/nodes/{id}", View, Read, nodes::inspect, "One node"),
        route("POST /v1/nodes/{id}", Leader(Assumed), Administer, nodes::update,
            "Change availability, labels or task limit"),
        route("DELETE /v1/nodes/{id}", Leader(Assumed), Administer, nodes::remove, "Remove a node"),
        route("POST /v1/nodes/{id}/role", Leader(Assumed), Administer, nodes::set_role, "Promote or demote"),
        route("POST /v1/nodes/{id}/rekey", Leader(Confirmed), Administer, encryption::rekey,
            "Replace a node's WireGuard key"),
        route("GET /v1/nodes/{id}/access", View, Read, node_access::get, "What root on a node may do"),
        route("PUT /v1/nodes/{id}/access", Leader(Assumed), Administer, node_access::set,
            "Give a worker its own access"),
        route("GET /v1/nodes/{id}/verdict", Here, Read, diagnosis::verdict, "Whether a node serves, and why")
            .on_any_node(),
        route("GET /v1/nodes/{id}/tasks", Reports, Read, tasks::list_on_node, "Tasks of a node"),
        route("POST /v1/nodes/{id}/stream", Here, Operate, streams::open, "Connect to a program on a node"),
        route("GET /v1/addresses", Here, Read, addresses::list, "List the cluster's addresses"),
        route("POST /v1/addresses/handover", Here, Operate, addresses::hand_over, "Pass on this node's addresses"),
        route("DELETE /v1/addresses/{address}", Leader(Confirmed), Administer, addresses::remove, "Remove an address"),
        route("GET /v1/addresses/{address}", Here, Read, addresses::inspect, "One address and its holder"),
        route("PUT /v1/addresses/{address}", Leader(Confirmed), Administer, addresses::add, "Add or change an address"),
        route("GET /v1/networks", View, Read, networks::list, "List networks"),
        route("PUT /v1/networks/{name}", Leader(Assumed), Operate, networks::create, "Create a network"),
        route("GET /v1/networks/{name}", View, Read, networks::inspect, "One network"),
        route("DELETE /v1/networks/{name}", Leader(Assumed), Operate, networks::remove, "Remove a network"),
        route("POST /v1/networks/{name}/subnets", Leader(Confirmed), Operate, subnets::add, "Add subnets"),
        route("POST /v1/networks/{name}/policy", Leader(Confirmed), Operate, policy::changes::set_network_modes,
            "Set modes of policy"),
        route("GET /v1/policy", Here, Read, policy::views::all, "Rules, modes and the traffic of all nodes"),
        route("POST /v1/policy/check", Here, Read, policy::views::check, "Whether a connection would pass"),
        route("GET /v1/policy/local", Here, Read, policy::views::local, "The traffic of this node").on_any_node(),
        route("POST /v1/policy/reset", Here, Operate, policy::views::reset, "Forget the counted traffic"),
        route("POST /v1/policy/reset/local", Here, Operate, policy::views::reset_here, "Forget this node's traffic")
            .on_any_node(),
        route("POST /v1/policy/rules", Leader(Confirmed), Operate, policy::changes::change_rules,
            "Add and remove rules"),
        route("GET /v1/volumes", Here, Read, search::list, "Volumes of all nodes"),
        route("GET /v1/volumes/local", Here, Read, search::list_here, "Volumes of this node").on_any_node(),
        route("POST /v1/volumes/search", Here, Operate, search::search, "Find volumes and paths on all nodes"),
        route("POST /v1/volumes/search/local", Here, Operate, search::search_here, "Search only this node")
            .on_any_node(),
        route("POST /v1/volumes/declared", Here, Operate, search::declared, "The volumes that an image declares"),
        route("GET /v1/volumes/register", Reports, Read, copies::register, "The copies that the log has recorded"),
        route("GET /v1/volumes/left-behind", Here, Read, copies::left_behind, "Tasks that go on without their data"),
        route("POST /v1/volumes/prepare-drain", Leader(Assumed), Operate, drain::prepare,
            "Check that a node's data can move"),
        route("POST /v1/volumes/release", Leader(Assumed), Operate, release::release, "Go on without some files"),
        route("POST /v1/volumes/{name}/move", Leader(Assumed), Operate, moves::begin, "Begin a move"),
        route("GET /v1/volumes/{name}/move", Leader(Assumed), Read, moves::show, "Progress of a move"),
        route("DELETE /v1/volumes/{name}/move", Leader(Assumed), Operate, moves::cancel, "Cancel a move"),
        route("POST /v1/volumes/{name}/use", Leader(Assumed), Operate, copies::choose,
            "Send a volume's tasks to one copy"),
        route("POST /v1/volumes/{name}/remove", Leader(Assumed), Operate, copies::remove, "Delete one copy"),
        route("GET /v1/images", Here, Read, images::list, "Pushed images of all nodes"),
        route("GET /v1/images/local", Here, Read, images::list_here, "Pushed images of this node").on_any_node(),
        route("GET /v1/images/rollbacks", Leader(Assumed), Read, deployments::list_images,
            "The images that rollbacks of stacks need"),
        route("POST /v1/images/upload", Here, Operate, images::upload, "Send an image to one node"),
        route("POST /v1/images/copies", Leader(Assumed), Operate, images::copy, "Copy an image to more nodes"),

        route("GET /v1/https", Reports, Read, https::list, "Public names and their certificates"),
        route("GET /v1/https/proxy", Reports, Read, https::proxy, "The revision that the proxy has loaded"),
        route("POST /v1/https/logs", Reports, Read, https_traffic::logs, "Requests that the proxy has answered"),
        route("POST /v1/https/rotate", Leader(Assumed), Administer, https::rotate,
            "Replace all keys that netd has made"),
        route("POST /v1/https/{name}/retry", Leader(Confirmed), Operate, https::retry, "Repeat a failed order sooner"),

        route("GET /v1/secrets", Leader(Assumed), Read, files::list::<Secrets>, "List secrets"),
        route("PUT /v1/secrets/{name}", Leader(Assumed), Operate, files::create::<Secrets>, "Create a secret")
            .body_limit(files::MAX_BODY),
        route("GET /v1/secrets/{name}", Leader(Assumed), Read, files::inspect::<Secrets>,
            "One secret, without its content"),
        route("PATCH /v1/secrets/{name}", Leader(Assumed), Operate, files::set_labels::<Secrets>, "Change its labels"),
        route("DELETE /v1/secrets/{name}", Leader(Assumed), Operate, files::remove::<Secrets>, "Remove a secret"),
        route("GET /v1/configs", Leader(Assumed), Read, files::list::<Configs>, "List configs"),
        route("PUT /v1/configs/{name}", Leader(Assumed), Operate, files::create::<Configs>, "Create a config")
            .body_limit(files::MAX_BODY),
        route("GET /v1/configs/{name}", Leader(Assumed), Read, files::inspect::<Configs>,
            "One config, with its content"),
        route("PATCH /v1/configs/{name}", Leader(Assumed), Operate, files::set_labels::<Configs>, "Change its labels"),
        route("DELETE /v1/configs/{name}", Leader(Assumed), Operate, files::remove::<Configs>, "Remove a config"),
        route("GET /v1/services", View, Read, services::list, "List services"),
        route("PUT /v1/services/{name}", Leader(Assumed), Operate, services::create, "Create a service"),
        route("GET /v1/services/{name}", View, Read, services::inspect, "One service"),
        route("PATCH /v1/services/{name}", Leader(Assumed), Operate, service_update::patch, "Change some fields"),
        route("DELETE /v1/services/{name}", Leader(Assumed), Operate, services::remove, "Remove a service"),
        route("POST /v1/services/{name}/scale", Leader(Assumed), Operate, services::scale, "Set the number of tasks"),
        route("POST /v1/services/{name}/update", Leader(Assumed), Operate, service_update::replace,
            "Replace the specification"),
        route("POST /v1/services/{name}/rollback", Leader(Assumed), Operate, services::rollback,
            "Restore the previous specification"),
        route("POST /v1/services/{name}/rebalance", Leader(Assumed), Operate, placement::rebalance,
            "Spread tasks anew"),
        route("POST /v1/services/{name}/preview", Leader(Assumed), Operate, placement::preview,
            "Placement without a change"),
        route("POST /v1/services/{name}/preflight", Leader(Assumed), Operate, deployments::preflight_service,
            "Check volumes and guards before a deployment"),
        route("POST /v1/services/{name}/check", Leader(Assumed), Operate, deployments::check_service,
            "Check image, binds and ports on the hosts"),
        route("POST /v1/services/{name}/file-waits", Leader(Assumed), Operate, deployments::list_file_waits,
            "Files for which an update would wait"),
        route("POST /v1/services/{name}/homes", Leader(Assumed), Operate, copies::set_homes,
            "Say where its slots have data"),
        route("GET /v1/services/{name}/tasks", Reports, Read, tasks::list_of_service, "Tasks of a service"),
        route("GET /v1/services/{name}/awaited-nodes", Reports, Read, placement::awaited_nodes,
            "Dead nodes that its tasks wait for"),
        route("GET /v1/services/{name}/ending", View, Read, services::ending, "Tasks that are still stopping"),
        route("POST /v1/services/{name}/logs", Reports, Read, services::logs, "Output of its tasks"),
        route("PUT /v1/stacks/{name}", Leader(Confirmed), Operate, stacks::deploy, "Deploy a stack")
            .body_limit(StackSpec::MAX_REQUEST_BYTES),
        route("GET /v1/stacks/{name}", Leader(Assumed), Read, stacks::inspect, "Its latest deployments"),
        route("PUT /v1/stacks/{name}/parts/{number}", Leader(Confirmed), Operate, stacks::add_part,
            "Send a part of a large stack ahead").body_limit(StackSpec::MAX_REQUEST_BYTES),
        route("POST /v1/stacks/{name}/rollback", Leader(Confirmed), Operate, stacks::roll_back,
            "Undo its last deployment"),
        route("POST /v1/stacks/{name}/cancel", Leader(Confirmed), Operate, stacks::cancel,
            "End its unfinished deployments"),
        route("POST /v1/stacks/{name}/preview", Leader(Assumed), Operate, deployments::preview,
            "The result of a client's own writes").body_limit(StackSpec::MAX_REQUEST_BYTES),
        route("GET /v1/stacks/{name}/deployment", Leader(Assumed), Read, deployments::inspect,
            "What the last deployment has changed"),
        route("POST /v1/stacks/{name}/deployment/close", Leader(Assumed), Operate, deployments::close,
            "End the last deployment"),
        route("POST /v1/publish", Leader(Assumed), Operate, ports::publish, "Publish a port"),
        route("POST /v1/unpublish", Leader(Assumed), Operate, ports::unpublish, "Withdraw a port"),
        route("GET /v1/watch", Here, Read, watch::watch, "Follow changes"),
        route("GET /v1/watch/services", View, Read, feed::handlers::services, "Follow services"),
        route("GET /v1/watch/networks", View, Read, feed::handlers::networks, "Follow networks"),
        route("GET /v1/watch/nodes", View, Read, feed::handlers::nodes, "Follow nodes"),
        route("GET /v1/watch/secrets", View, Read, feed::handlers::secrets, "Follow secrets, without content"),
        route("GET /v1/watch/configs", View, Read, feed::handlers::configs, "Follow configs, without content"),
        route("GET /v1/watch/tasks", View, Read, feed::handlers::tasks, "Follow tasks"),
        route("GET /v1/watch/task-history", View, Read, feed::handlers::task_history, "Follow the runs of containers"),
        route("GET /v1/watch/jobs", View, Read, feed::handlers::jobs, "Follow the progress of jobs"),
        route("GET /v1/watch/endpoints", View, Read, feed::handlers::endpoints, "Follow all nodes' endpoints"),
        route("GET /v1/watch/events", View, Read, feed::handlers::events, "Follow events"),
        route("GET /v1/tasks", Reports, Read, tasks::list, "List tasks"),
        route("GET /v1/tasks/{id}/files", Here, Operate, task_files::for_runner, "Secrets and configs of a task"),
        route("GET /v1/tasks/{id}", Reports, Read, tasks::inspect, "The tasks of one slot, newest first"),
        route("POST /v1/tasks/{id}/logs", Reports, Read, tasks::logs, "Output of a task"),
        route("POST /v1/tasks/{id}/exec", Here, Operate, exec::exec, "Run a command in a task of any node"),
        route("POST /v1/tasks/{id}/forward/{port}", Here, Operate, task_ports::forward,
            "Connect to a TCP port of a task"),
        route("PUT /v1/tasks/{id}/status", Here, Operate, assignments::task_status, "Report the state of a task"),
        route("PUT /v1/runners/{name}/status", Here, Operate, assignments::runner_status, "Report a runner's problems"),
        route("PUT /v1/engine", Here, Operate, assignments::describe_engine, "Describe this node's Docker engine"),
        route("GET /v1/endpoints", Here, Read, endpoints::list, "List this node's endpoints"),
        route("PUT /v1/endpoints/{id}", Here, Operate, endpoints::attach, "Attach a namespace"),
        route("GET /v1/endpoints/{id}", Here, Read, endpoints::inspect, "One endpoint"),
        route("DELETE /v1/endpoints/{id}", Here, Operate, endpoints::detach, "Detach a namespace"),
        route("POST /v1/endpoints/{id}/drain", Here, Operate, endpoints::drain, "Stop new flows, await the rest"),
        route("DELETE /v1/endpoints/{id}/drain", Here, Operate, endpoints::undrain, "Take a drain back"),
        route("PUT /v1/endpoints/{id}/health", Here, Operate, endpoints::set_health, "Report its health"),
        route("PUT /v1/endpoints/{id}/weight", Here, Operate, endpoints::set_weight, "Set its share of new flows"),
        route("PUT /v1/endpoints/{id}/aliases", Here, Operate, endpoints::set_aliases, "Set its DNS names"),
        route("PUT /v1/endpoints/{id}/dns", Here, Operate, endpoints::set_dns, "Set its servers for foreign names"),
        route("POST /v1/networks/{name}/reservations", Here, Operate, endpoints::reserve, "Hold an address"),
        route("GET /v1/attachments", Here, Read, attachments::list, "List this node's attachments"),
        route("PUT /v1/attachments/{id}", Here, Operate, attachments::create,
            "Attach a container with names and ports"),
        route("GET /v1/attachments/{id}", Here, Read, attachments::check, "Check one attachment"),
    ]
}

async fn versions(State(daemon): State<ApiState>) -> Answer<Version> {
    let features = Vec::from_iter(FEATURES.iter().flat_map(|(_, _, names)| names.iter().copied()));
    version::version(&daemon, &features)
}

async fn description() -> Answer<serde_json::Value> {
    Answer(openapi::describe(&socket_routes()))
}

/// Lists the routes that only other nodes may call, each with its path, answering node and handler.
fn internal_routes() -> Vec<(&'static str, AnsweredBy, MethodRouter<ApiState>)> {
    vec![
        (
            COMMAND_PATH,
            Leader(Assumed),
            post(internal::command).layer(DefaultBodyLimit::max(answer::MAX_COMMAND_BODY)),
        ),
        (SETTLED_PATH, Leader(Assumed), get(internal::settled)),
        (task_files::PATH, AnyManager, get(task_files::for_node)),
        (worker_access::PATH, AnyManager, get(worker_access::get)),
        (feed::TASK_CHANGES, Reports, get(feed::handlers::task_changes)),
        (cluster_upgrade::READINESS_PATH, Here, get(cluster_upgrade::readiness)),
        (doctor::step::PATH, Here, post(doctor::step::perform)),
        (https_traffic::LOCAL_LOG_PATH, Here, post(https_traffic::local_log)),
        (
            netd_leader::https::traffic::REPORT_PATH,
            Here,
            get(https_traffic::local_report),
        ),
        (problems::leader::PATH, Reports, get(problems::leader::get)),
        (
            problems::services::WAITS_PATH,
            Reports,
            get(problems::services::get_waits),
        ),
        (diagnosis::OUTAGES_PATH, Reports, get(diagnosis::outages_of_leader)),
        (STUCK_PATH, Reports, get(internal::stuck)),
        (TASK_TROUBLE_PATH, Reports, get(internal::task_trouble)),
    ]
}

/// Lists the public and the internal routes. Only the public ones have a signature.
fn all_routes() -> impl Iterator<Item = (Access, MethodRouter<ApiState>, Option<Signature>)> {
    let public = socket_routes()
        .into_iter()
        .map(|route| (route.access, route.handler, Some(route.signature)));
    let internal = internal_routes().into_iter().map(|(path, by, handler)| {
        let role = if matches!(by, Leader(_)) { Administer } else { Read };
        (
            Access {
                path,
                by,
                role,
                on_socket: false,
            },
            handler,
            None,
        )
    });

    public.chain(internal)
}

/// Builds the router, which serves both the socket and the requests of other nodes.
pub fn router(daemon: ApiState) -> Router {
    let mut router = Router::new();
    for (access, handler, signature) in all_routes() {
        let steps = Arc::new(Steps {
            daemon: daemon.clone(),
            access,
            signature,
        });
        router = router.route(access.path, handler.route_layer(from_fn_with_state(steps, steps::run)));
    }

    router
        .fallback(|req| async { version::add_headers(answer::unknown_path(req).await) })
        .method_not_allowed_fallback(|req| async { version::add_headers(answer::wrong_method(req).await) })
        .with_state(daemon)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routes_that_write_a_difference_confirm_the_lead() {
        let mut confirming = Vec::new();
        for route in socket_routes() {
            if let Leader(leadership) = route.access.by
                && leadership != Assumed
            {
                assert!(!route.method.is_safe(), "only writes confirm the lead");
                confirming.push(format!("{} {}: {leadership:?}", route.method, route.access.path));
            }
        }
        assert_eq!(
            confirming,
            [
                "POST /v1/cluster/transfer: Confirmed",
                "POST /v1/cluster/update: ConfirmedBySetting",
                "POST /v1/cluster/upgrade: Confirmed",
                "POST /v1/nodes/{id}/rekey: Confirmed",
                "DELETE /v1/addresses/{address}: Confirmed",
                "PUT /v1/addresses/{address}: Confirmed",
                "POST /v1/networks/{name}/subnets: Confirmed",
                "POST /v1/networks/{name}/policy: Confirmed",
                "POST /v1/policy/rules: Confirmed",
                "POST /v1/https/{name}/retry: Confirmed",
                "PUT /v1/stacks/{name}: Confirmed",
                "PUT /v1/stacks/{name}/parts/{number}: Confirmed",
                "POST /v1/stacks/{name}/rollback: Confirmed",
                "POST /v1/stacks/{name}/cancel: Confirmed",
            ]
        );
    }

    /// A confined worker reaches these routes too, on the leader or on any node. One that shows a value of a service
    /// needs a `Reader`.
    #[test]
    fn confined_workers_may_also_read_these_routes() {
        let routes = socket_routes().into_iter().filter(|route| route.access.role == Read);
        let open = routes.filter(|route| route.signature.any_node || matches!(route.access.by, Leader(_)));
        assert_eq!(
            Vec::from_iter(open.map(|route| route.access.path)),
            [
                "/v1/status",
                "/v1/metrics",
                "/v1/flows/local",
                "/v1/log-level",
                "/v1/datapath",
                "/v1/collisions",
                "/v1/cluster/custody",
                "/v1/cluster/upgrade",
                "/v1/cluster/upgrade/preview",
                "/v1/encryption",
                "/v1/nodes/{id}/verdict",
                "/v1/policy/local",
                "/v1/volumes/local",
                "/v1/volumes/{name}/move",
                "/v1/images/local",
                "/v1/images/rollbacks",
                "/v1/secrets",
                "/v1/secrets/{name}",
                "/v1/configs",
                "/v1/configs/{name}",
                "/v1/stacks/{name}",
                "/v1/stacks/{name}/deployment",
            ]
        );
    }

    /// A worker's stream reaches these routes whatever `worker-access` says. None may change anything, or show a
    /// secret other than those of that worker's tasks.
    #[test]
    fn workers_may_ask_for_these_routes_only() {
        let open: Vec<&str> = all_routes()
            .filter(|(access, ..)| matches!(access.by, AnyManager | Reports))
            .map(|(access, ..)| access.path)
            .collect();
        assert_eq!(
            open,
            [
                "/v1/convergence",
                "/v1/cluster/bypassed-rules",
                "/v1/cluster/collisions",
                "/v1/cluster/members",
                "/v1/cluster/quorum",
                "/v1/cluster/encryption",
                "/v1/nodes/{id}/tasks",
                "/v1/volumes/register",
                "/v1/https",
                "/v1/https/proxy",
                "/v1/https/logs",
                "/v1/services/{name}/tasks",
                "/v1/services/{name}/awaited-nodes",
                "/v1/services/{name}/logs",
                "/v1/tasks",
                "/v1/tasks/{id}",
                "/v1/tasks/{id}/logs",
                task_files::PATH,
                worker_access::PATH,
                feed::TASK_CHANGES,
                "/internal/problems",
                "/internal/waits",
                diagnosis::OUTAGES_PATH,
                STUCK_PATH,
                TASK_TROUBLE_PATH
            ]
        );
    }
}
