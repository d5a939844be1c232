//! Handles the requests by which containers join and leave an overlay: create, start, connect and disconnect.
//!
//! A plain container joins through a *twin*, dockerd's local stand-in for the overlay (see [`overlay_twins`]). These
//! handlers create the twin, and forward the request with the twin's name. A task's container is connected through
//! netd instead.
//!
//! Plain containers may join only a network that was created as *attachable*. A cluster network can also have a *local
//! driver*, such as macvlan. dockerd connects those itself, for tasks too.

use std::mem;

use model::api::NetworkInfo;
use netd_swarm::{
    Error, Result,
    json::{field, field_mut},
    network,
};
use serde_json::{Value, json};

use super::{
    containers, fixed_address,
    lookup::{self, Found},
    task_joining::TaskContainer,
};
use crate::{
    api::Api,
    http::{Answer, Request, escape},
    overlay_twins, socket_mounts,
};

/// The labels of network policy, which take effect only on services.
const POLICY_LABELS: [&str; 4] = ["netd.policy.in", "netd.policy.out", "netd.allow.from", "netd.allow.to"];

/// Refuses a container with a label of network policy, so that nobody relies on a rule that has no effect.
fn refuse_policy_labels(body: &Value) -> Result<()> {
    if let Some(labels) = field(body, "Labels").as_object()
        && let Some(key) = POLICY_LABELS.into_iter().find(|key| labels.contains_key(*key))
    {
        return Err(Error::invalid(format!(
            "the label {key} would not protect a container without a service; try: netctl stack deploy --spec compose"
        )));
    }
    Ok(())
}

/// Creates a container and its twins. An unattachable overlay gets no twin, so it fails in [`start_container`].
pub(crate) async fn create_container(api: &Api, mut request: Request) -> Answer {
    let mut body = request.json().await?;
    refuse_policy_labels(&body)?;
    socket_mounts::redirect(&mut body, &api.socket);

    if let Some(Value::String(mode)) = field_mut(&mut body, &["HostConfig", "NetworkMode"])
        && let Some(info) = find_and_ensure_twin(api, mode).await?
    {
        refuse_unattachable_local(&info)?;
        *mode = network::name(&info).to_owned();
    }

    if let Some(Value::Object(endpoints)) = field_mut(&mut body, &["NetworkingConfig", "EndpointsConfig"]) {
        for (mut reference, mut settings) in mem::take(endpoints) {
            if let Some(info) = find_and_ensure_twin(api, &reference).await? {
                refuse_unattachable_local(&info)?;
                reference = network::name(&info).to_owned();
                forget_assigned(&mut settings);
                fixed_address::prepare(api, &info, &mut settings).await?;
            }
            endpoints.insert(reference, settings);
        }
    }
    api.dockerd.forward(request.with_json(&body)).await
}

/// Starts or restarts a container. Creates its twins first, which are missing if the container is older than an
/// overlay, or after a prune on dockerd's own socket.
pub(crate) async fn start_container(api: &Api, request: Request, container: &str) -> Answer {
    let container = api
        .dockerd
        .get(&format!("/containers/{}/json", escape(container)))
        .await?;
    let mut unattachable = None;
    for (name, settings) in containers::networks(&container) {
        match find_and_ensure_twin(api, name).await? {
            Some(info) if network::is_attachable(&info) => rejoin_lost_twin(api, &container, name, settings).await?,
            found => unattachable = unattachable.or(found),
        }
    }

    // The request is forwarded even if it must fail: `docker run --rm` waits until dockerd has removed the container.
    let mut answer = api.dockerd.forward(request).await?;
    if answer.status == 404 && api.mirror.last().is_member() {
        if let Some(info) = unattachable {
            return Err(not_attachable(&info));
        }
        // The container exists, so a network is missing. Swarm has this status for it.
        answer.status = 500;
    }
    Ok(answer)
}

/// Connects a stopped container to the present twin `name`, if it refers to the id of one that is gone.
async fn rejoin_lost_twin(api: &Api, container: &Value, name: &str, settings: &Value) -> Result<()> {
    let Some(id) = settings["NetworkID"].as_str().filter(|id| !id.is_empty()) else {
        return Ok(());
    };
    match api.dockerd.get(&format!("/networks/{}", escape(id))).await {
        Err(e) if e.status == 404 => {}
        found => return found.map(drop),
    }

    let mut body = json!({"Container": container["Id"], "EndpointConfig": settings});
    body["EndpointConfig"]["NetworkID"] = Value::Null;
    let path = format!("/networks/{}/connect", escape(name));
    api.dockerd.post(&path, &body).await.map(drop)
}

pub(crate) async fn connect(api: &Api, mut request: Request, reference: &str) -> Answer {
    let mut body = request.json().await?;
    if let Some(task) = TaskContainer::named_in(api, &body).await {
        match find_overlay(api, reference).await? {
            // As in Swarm, a task may join an unattachable network that its node is already on.
            Some(info) if !network::is_attachable(&info) && !is_in_use_here(api, &info) => {
                return Err(not_attachable(&info));
            }
            Some(info) if !has_local_driver(&info) => {
                return task.connect(api, &info, field(&body, "EndpointConfig")).await;
            }
            _ => task.require_sandbox(reference)?,
        }
    }

    let Some(info) = find_and_ensure_twin(api, reference).await? else {
        return api.dockerd.forward(request).await;
    };
    if !network::is_attachable(&info) {
        return Err(not_attachable(&info));
    }

    if let Some(settings) = field_mut(&mut body, &["EndpointConfig"]) {
        forget_assigned(settings);
        fixed_address::prepare(api, &info, settings).await?;
    }
    request.path = format!("/networks/{}/connect", network::name(&info));
    api.dockerd.forward(request.with_json(&body)).await
}

pub(crate) async fn disconnect(api: &Api, mut request: Request, reference: &str) -> Answer {
    let body = request.json().await?;
    if let Some(info) = find_overlay(api, reference).await? {
        if !has_local_driver(&info)
            && let Some(task) = TaskContainer::named_in(api, &body).await
        {
            return task.disconnect(api, &info).await;
        }
        request.path = format!("/networks/{}/disconnect", network::name(&info));
    }
    api.dockerd.forward(request).await
}

fn has_local_driver(info: &NetworkInfo) -> bool {
    network::docker_network(info).is_some()
}

/// Whether this node has an endpoint on the network. The ingress network never counts.
fn is_in_use_here(api: &Api, info: &NetworkInfo) -> bool {
    let cluster = api.mirror.last();
    let me = cluster.me().map(|me| me.id);
    !network::is_ingress(info)
        && cluster
            .endpoints
            .values()
            .any(|endpoint| endpoint.vni == info.network.vni && Some(endpoint.at.node) == me)
}

/// Finds the overlay that a container's request means. A network of dockerd wins over an overlay of the same name.
async fn find_overlay(api: &Api, reference: &str) -> Result<Option<NetworkInfo>> {
    if matches!(reference, "" | "default" | "bridge" | "host" | "none") || reference.starts_with("container:") {
        return Ok(None);
    }
    let cluster = lookup::cluster(api).await;
    Ok(match lookup::find(api, &cluster, reference).await? {
        Found::Overlay(info) => Some(info.clone()),
        Found::Local | Found::Both => None,
    })
}

/// Finds the overlay, and gives it a twin if it is attachable.
async fn find_and_ensure_twin(api: &Api, reference: &str) -> Result<Option<NetworkInfo>> {
    let found = find_overlay(api, reference).await?;
    if let Some(info) = found.as_ref().filter(|info| network::is_attachable(info)) {
        overlay_twins::ensure(&api.dockerd, info).await?;
    }
    Ok(found)
}

/// Refuses an unattachable network with a local driver. Its twin may exist for tasks, so the start would not fail.
fn refuse_unattachable_local(info: &NetworkInfo) -> Result<()> {
    if has_local_driver(info) && !network::is_attachable(info) {
        return Err(not_attachable(info));
    }
    Ok(())
}

fn not_attachable(info: &NetworkInfo) -> Error {
    let name = network::name(info);
    let cause = format!("rpc error: code = PermissionDenied desc = network {name} not manually attachable");
    Error::new(500, format!("Could not attach to network {name}: {cause}"))
}

/// Clears the values that were assigned to an earlier container.
///
/// Tools that recreate a container send back what they inspected. dockerd does not know the overlay's id, and another
/// container may have the old addresses by now.
fn forget_assigned(settings: &mut Value) {
    // Settings that come from an inspection have the network's id.
    if field(settings, "NetworkID").as_str().is_none_or(str::is_empty) {
        return;
    }

    // `IPAMConfig` holds the address, which stays if the user has chosen it.
    let assigned: &[&str] = if fixed_address::is_marked(settings) {
        &["NetworkID", "MacAddress"]
    } else {
        &["NetworkID", "MacAddress", "IPAMConfig"]
    };
    for key in assigned {
        if let Some(value) = field_mut(settings, &[key]) {
            *value = Value::Null;
        }
    }
}
