//! The handlers of `/_ping`, `/version` and `/info`, which combine dockerd's responses with netd's state.
//!
//! They also work while dockerd is down, because clients call them at the start of Swarm's commands.

use std::time::Duration;

use model::Code;
use netd_swarm::{Error, Result, cluster, node};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    api::Api,
    dockerd::with_timeout,
    http::{Answer, Request, Response, Version},
    swarm,
};

const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// Short, because every command begins with a ping, and the socket of a starting dockerd is open but silent.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const INFO_TIMEOUT: Duration = Duration::from_secs(15);

/// Adds the headers that dockerd puts on every response. The client accepts no version below `oldest`.
pub(crate) fn add_headers(api: &Api, oldest: Version, response: &mut Response) {
    let version = offered_version(api, response.headers.get("Api-Version")).max(oldest);
    response.headers.set("Api-Version", version);
    response.headers.set("Ostype", "linux");
    response.headers.set("Server", format!("Docker/netd-{RELEASE} (linux)"));
    if response.headers.get("Docker-Experimental").is_none() {
        response.headers.set("Docker-Experimental", false);
    }
}

/// Returns the API version to advertise. One above dockerd's would let clients ask for features that it ignores.
fn offered_version(api: &Api, dockerd_version: Option<&str>) -> Version {
    let version = dockerd_version
        .and_then(Version::parse)
        .or_else(|| api.dockerd.known_versions().map(|versions| *versions.end()));
    version.map_or(Version::NEWEST, |version| version.min(Version::NEWEST))
}

pub(crate) async fn ping(api: &Api) -> Answer {
    let (dockerd_ping, member) = tokio::join!(
        with_timeout(PING_TIMEOUT, api.dockerd.forward(Request::new("HEAD", "/_ping"))),
        timeout(PING_TIMEOUT, api.mirror.member()),
    );

    let mut response = Response::bytes(200, "text/plain; charset=utf-8", "OK");
    if let Ok(dockerd_ping) = dockerd_ping {
        response.headers = dockerd_ping.headers;
    }

    let state = match member {
        Ok(Ok(cluster)) if cluster.is_manager() => "active/manager",
        Ok(Ok(_)) => "active/worker",
        Ok(Err(error)) => node_state(&error),
        Err(_) => "pending",
    };
    response.headers.set("Swarm", state);
    Ok(response)
}

/// Maps the reason why the cluster cannot be read to Swarm's `LocalNodeState`.
fn node_state(error: &Error) -> &'static str {
    match error.cause.as_ref().map(|cause| cause.code) {
        Some(Code::NoCluster) => "inactive",
        Some(Code::Locked) => "locked",
        Some(Code::Unavailable) => "pending",
        _ => "error",
    }
}

/// Forwards a request for a JSON object, and calls `substitute` if dockerd does not answer. Its refusals are returned.
async fn ask_dockerd(api: &Api, request: Request, substitute: impl FnOnce(Error) -> Value) -> Result<Value> {
    let call = async { api.dockerd.forward(request).await?.into_json().await };
    match with_timeout(INFO_TIMEOUT, call).await {
        Ok(json) if !json.is_object() => Err(Error::new(502, "dockerd's answer is no JSON object")),
        Err(error) if error.status >= 502 => Ok(substitute(error)),
        answer => answer,
    }
}

pub(crate) async fn version(api: &Api, request: Request) -> Answer {
    let substitute = |_| json!({"Version": format!("netd-{RELEASE}"), "Os": "linux", "Components": []});
    let mut version = ask_dockerd(api, request, substitute).await?;

    version["ApiVersion"] = json!(offered_version(api, version["ApiVersion"].as_str()).to_string());
    version["MinAPIVersion"] = json!(Version::OLDEST.to_string());
    if let Some(Value::Array(components)) = version.get_mut("Components") {
        let details = json!({"ApiVersion": Version::NEWEST.to_string(), "MinAPIVersion": Version::OLDEST.to_string()});
        components.push(json!({"Name": "netd-docker-api", "Version": RELEASE, "Details": details}));
    }
    Ok(Response::ok(&version))
}

pub(crate) async fn info(api: &Api, request: Request) -> Answer {
    let (info, swarm) = tokio::join!(
        ask_dockerd(api, request, |e| info_without_dockerd(api, &e)),
        swarm_info(api)
    );

    let mut info = info?;
    info["Swarm"] = swarm.unwrap_or_else(|error| {
        let state = node_state(&error);
        json!({
            "NodeID": "",
            "NodeAddr": "",
            "LocalNodeState": state,
            "ControlAvailable": false,
            "Error": if state == "inactive" { "" } else { &error.message },
            "RemoteManagers": null,
        })
    });
    Ok(Response::ok(&info))
}

fn info_without_dockerd(api: &Api, error: &Error) -> Value {
    let capacity = api.mirror.last().me().map(|me| me.machine.capacity).unwrap_or_default();
    json!({
        "Name": nix::unistd::gethostname().unwrap_or_default().to_string_lossy(),
        "ServerVersion": format!("netd-{RELEASE}"),
        "OSType": "linux",
        "Architecture": std::env::consts::ARCH,
        "NCPU": capacity.cpu_milli / 1000,
        "MemTotal": capacity.memory,
        "Warnings": [format!("WARNING: {error}")],
    })
}

/// Renders the field `Swarm` of `/info` for a member of a cluster.
async fn swarm_info(api: &Api) -> Result<Value> {
    let cluster = api.mirror.member().await?;
    let me = cluster.me().ok_or_else(Error::no_swarm)?;
    let managers: Vec<Value> = cluster
        .managers()
        .map(|manager| json!({"NodeID": manager.meta.id, "Addr": manager.manager_addr.as_deref().unwrap_or_default()}))
        .collect();
    let mut info = json!({
        "NodeID": me.meta.id,
        "NodeAddr": node::address(me),
        "LocalNodeState": "active",
        "ControlAvailable": cluster.is_manager(),
        "Error": "",
        "RemoteManagers": managers,
    });

    if cluster.is_manager() {
        info["Nodes"] = json!(cluster.nodes.len());
        info["Managers"] = json!(managers.len());
        if api.mirror.has_stale_tasks() {
            info["Error"] = json!("the leader does not answer, so lists show the last known tasks; try: netctl status");
        }
        if managers.len() == 2 {
            info["Warnings"] = json!([
                "WARNING: the cluster has two managers, and accepts no changes if either fails. Use one or three."
            ]);
        }
        info["Cluster"] = cluster::to_docker(&swarm::view(api).await?);
    }
    Ok(info)
}
