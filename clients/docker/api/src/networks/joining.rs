//! Requests by which plain containers join and leave an overlay. dockerd gets them with the twin's name.

use std::mem;

use model::api::NetworkInfo;
use netd_swarm::{
    Error, Result,
    json::{field, field_mut},
    network,
};
use serde_json::Value;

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

pub(crate) async fn create_container(api: &Api, mut request: Request) -> Answer {
    let mut body = request.json().await?;
    let labels = field(&body, "Labels").as_object();
    if let Some(key) = ["netd.policy.in", "netd.policy.out", "netd.allow.from", "netd.allow.to"]
        .into_iter()
        .find(|key| labels.is_some_and(|labels| labels.contains_key(*key)))
    {
        return Err(Error::new(
            400,
            format!(
                "the label {key} would not protect a container without a service; try: netctl stack deploy --spec compose"
            ),
        ));
    }
    socket_mounts::redirect(&mut body, &api.socket);
    if let Some(Value::String(mode)) = field_mut(&mut body, &["HostConfig", "NetworkMode"])
        && let Some(info) = prepare(api, mode).await?
    {
        refuse_tasks_twin(&info)?;
        *mode = network::name(&info).to_owned();
    }
    if let Some(Value::Object(endpoints)) = field_mut(&mut body, &["NetworkingConfig", "EndpointsConfig"]) {
        for (mut term, mut settings) in mem::take(endpoints) {
            if let Some(info) = prepare(api, &term).await? {
                refuse_tasks_twin(&info)?;
                term = network::name(&info).to_owned();
                forget_assigned(&mut settings);
                fixed_address::prepare(api, &info, &mut settings).await?;
            }
            endpoints.insert(term, settings);
        }
    }
    api.dockerd.forward(request.with_json(&body)).await
}

/// The container may be older than its overlay, so its twins may be missing.
pub(crate) async fn start_container(api: &Api, request: Request, container: &str) -> Answer {
    let container = api
        .dockerd
        .get(&format!("/containers/{}/json", escape(container)))
        .await?;
    let names: Vec<&String> = containers::networks(&container).map(|(name, _)| name).collect();
    let mut closed = None;
    for name in names {
        closed = closed.or(prepare(api, name).await?.filter(|info| !network::is_attachable(info)));
    }
    // dockerd must see the start fail: `docker run --rm` waits until it has removed the container.
    let mut answer = api.dockerd.forward(request).await?;
    if answer.status == 404 && api.mirror.last().is_member() {
        if let Some(info) = closed {
            return Err(not_attachable(&info));
        }
        // The container exists, so a network is missing. Swarm has this status for it.
        answer.status = 500;
    }
    Ok(answer)
}

pub(crate) async fn connect(api: &Api, mut request: Request, term: &str) -> Answer {
    let mut body = request.json().await?;
    if let Some(task) = TaskContainer::named_in(api, &body).await {
        match overlay(api, term).await? {
            // As in Swarm, a task may also join a closed network that its node is on.
            Some(info) if !network::is_attachable(&info) && !is_in_use_here(api, &info) => {
                return Err(not_attachable(&info));
            }
            Some(info) if network::docker_network(&info).is_none() => {
                return task.connect(api, &info, field(&body, "EndpointConfig")).await;
            }
            _ => task.require_sandbox(term)?,
        }
    }
    let Some(info) = prepare(api, term).await? else {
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

pub(crate) async fn disconnect(api: &Api, mut request: Request, term: &str) -> Answer {
    let body = request.json().await?;
    if let Some(info) = overlay(api, term).await? {
        if network::docker_network(&info).is_none()
            && let Some(task) = TaskContainer::named_in(api, &body).await
        {
            return task.disconnect(api, &info).await;
        }
        request.path = format!("/networks/{}/disconnect", network::name(&info));
    }
    api.dockerd.forward(request).await
}

fn is_in_use_here(api: &Api, info: &NetworkInfo) -> bool {
    let cluster = api.mirror.last();
    let me = cluster.me().map(|me| me.id);
    !network::is_ingress(info)
        && cluster
            .endpoints
            .values()
            .any(|e| e.vni == info.network.vni && Some(e.at.node) == me)
}

/// For a container, a network of dockerd wins over an overlay of the same name.
async fn overlay(api: &Api, term: &str) -> Result<Option<NetworkInfo>> {
    if matches!(term, "" | "default" | "bridge" | "host" | "none") || term.starts_with("container:") {
        return Ok(None);
    }
    let cluster = lookup::cluster(api).await;
    Ok(match lookup::find(api, &cluster, term).await? {
        Found::Overlay(info) => Some(info.clone()),
        Found::Local | Found::Both => None,
    })
}

/// Finds the overlay, and gives it a twin if it is attachable.
async fn prepare(api: &Api, term: &str) -> Result<Option<NetworkInfo>> {
    let found = overlay(api, term).await?;
    if let Some(info) = found.as_ref().filter(|info| network::is_attachable(info)) {
        overlay_twins::ensure(&api.dockerd, info).await?;
    }
    Ok(found)
}

/// Tasks have twins of the networks with a local driver, so the container's start would succeed.
fn refuse_tasks_twin(info: &NetworkInfo) -> Result<()> {
    match network::is_attachable(info) || network::docker_network(info).is_none() {
        true => Ok(()),
        false => Err(not_attachable(info)),
    }
}

fn not_attachable(info: &NetworkInfo) -> Error {
    let name = network::name(info);
    let cause = format!("rpc error: code = PermissionDenied desc = network {name} not manually attachable");
    Error::new(500, format!("Could not attach to network {name}: {cause}"))
}

/// Tools that recreate a container send back what they inspected. dockerd does not know the overlay's id, and another
/// container may have the old addresses by now.
fn forget_assigned(settings: &mut Value) {
    if field(settings, "NetworkID").as_str().is_none_or(str::is_empty) {
        return;
    }
    let assigned = (!fixed_address::is_marked(settings)).then_some("IPAMConfig");
    for key in ["NetworkID", "MacAddress"].into_iter().chain(assigned) {
        if let Some(value) = field_mut(settings, &[key]) {
            *value = Value::Null;
        }
    }
}
