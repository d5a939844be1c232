//! `/v1/networks`

use std::{collections::BTreeMap, time::Duration};

use axum::extract::{Path, State};
use cluster::{
    addresses::usage,
    state::{Applied, Command, etag},
    view,
};
use futures_util::TryFutureExt;
use model::{
    ApiError, Code, Intent, Name, NetworkSpec, NodeId, RowBody, Vni,
    api::{ChangeAnswer, NetworkView, NodeHealth},
    fields::ObjectPatch,
    https::PROXY,
    intent::{Network, ObjectKey},
};
use netd_leader::network_check::prepare_creation;
use netd_lifecycle::ClusterMember;
use netd_manager::Changed;
use tokio::time::{Instant, timeout_at};

use crate::{
    ApiState,
    feed::{self, Resource},
    forward::change::commit,
    http::{
        answer::{Answer, Fail, segment},
        body::Body,
        labels,
        page::{ListQuery, Page, range_after},
        parameters::Query,
    },
    pipeline::condition::{IfMatch, IfNoneMatch, Tagged},
};

/// How long to wait for tasks of removed services to leave a network. Shorter than the clients' timeout.
const LEAVING: Duration = Duration::from_secs(25);

/// A network as clients see it.
pub(crate) fn view(c: &ClusterMember, intent: &Intent, name: &Name, network: &Network) -> NetworkView {
    let (key, facts) = (ObjectKey::Network(name.clone()), c.facts());
    let mut blocks: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for (k, owner) in intent.blocks.get(&network.vni).into_iter().flatten() {
        let (v4, v6) = network.block(*k);
        let list = blocks.entry(*owner).or_default();
        list.push(v4.to_string());
        list.extend(v6.map(|n| n.to_string()));
    }
    let endpoints = facts
        .rows
        .values()
        .flat_map(|rows| rows.values())
        .filter(|r| matches!(&r.body, RowBody::Endpoint(e) if e.vni == network.vni))
        .count();
    NetworkView {
        meta: intent.meta(&key),
        labels: intent.record(&key).labels.clone(),
        annotations: intent.record(&key).annotations.clone(),
        name: name.clone(),
        network: network.clone(),
        services: intent
            .services
            .iter()
            .filter(|(_, s)| s.networks().any(|n| n == name))
            .map(|(n, _)| n.clone())
            .collect(),
        endpoints: endpoints as u32,
        addresses: usage(intent, &facts, |other| other == name).remove(name),
        blocks,
        here: c.reconciled().locations.networks.get(&network.vni).cloned(),
    }
}

pub(crate) fn views(c: &ClusterMember) -> Vec<NetworkView> {
    let intent = c.intent();
    intent
        .networks
        .iter()
        .filter(|(name, _)| !intent.fields.is_removed(name))
        .map(|(name, n)| view(c, &intent, name, n))
        .collect()
}

pub(crate) async fn list(State(d): State<ApiState>, Query(q): Query<ListQuery>) -> Result<Page<NetworkView>, Fail> {
    let c = d.cluster()?;
    let range = range_after(q.after::<Name>()?);
    let (sources, position) = feed::for_list(&d, &c, Resource::Networks).await;
    let (page, next) = q.take(
        sources
            .intent
            .networks
            .range(range)
            .filter(|(name, _)| !sources.intent.fields.is_removed(name))
            .filter(|(name, _)| q.label.matches(labels::of_network(&sources.intent, name))),
    );
    let items = page
        .into_iter()
        .map(|(name, network)| view(&c, &sources.intent, name, network))
        .collect();
    Ok(Page { items, next, position })
}

pub(crate) async fn one(State(d): State<ApiState>, path: Path<String>) -> Result<Tagged<NetworkView>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let intent = c.intent();
    match intent.networks.get(&name).filter(|_| !intent.fields.is_removed(&name)) {
        Some(n) => {
            let tag = etag::with_fields(etag::of_network(n), &intent.fields, &ObjectKey::Network(name.clone()));
            Ok(Tagged(tag, view(&c, &intent, &name, n)))
        }
        None => Err(Fail::new(
            Code::NotFound,
            format!("no network {name}"),
            "netctl network ls",
        )),
    }
}

pub(crate) async fn create(
    State(d): State<ApiState>,
    IfNoneMatch(condition): IfNoneMatch,
    path: Path<String>,
    Body(spec): Body<NetworkSpec>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    // A worker must not wait for the DNS query below.
    c.manager()?;
    let further: String = spec
        .further_subnets
        .iter()
        .map(|subnet| format!(", {subnet}"))
        .collect();
    let (changed, top_level) = tokio::join!(
        commit(&c, &condition, prepare_creation(&c, &name, spec).err_into()),
        c.names().server().is_top_level(&name)
    );
    let Changed { revision, applied, .. } = changed?;
    let mut message = match applied {
        Applied::Network { vni, subnet, subnet6 } => {
            let v6 = subnet6.map(|s| format!(" and {s}")).unwrap_or_default();
            format!("network {name}: VNI {vni}, {subnet}{further}{v6}")
        }
        _ => format!("network {name} is unchanged"),
    };
    if c.intent().fields.awaits_encryption(&name) {
        message += "\nit turns encryption on for the whole cluster, and its tasks start when that is done";
    }
    if top_level {
        message += &format!(
            "\nwarning: .{name} is a top-level domain too. In tasks a service SERVICE of this network hides the public name \
             SERVICE.{name}\ntry: netctl network rm {name}\ntry: netctl network create {name}-net"
        );
    }
    Ok(Answer(ChangeAnswer { revision, message }))
}

#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoveNetworkQuery {
    /// netd waits this many ms for stopping tasks, at most 25,000. Then it hides the network, and deletes it after them.
    /// Default: netd waits 25 s for them, and then refuses.
    grace_ms: Option<u64>,
}

pub(crate) async fn remove(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Query(query): Query<RemoveNetworkQuery>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let prepare = async {
        let began = Instant::now();
        wait_for_proxy(&c, &name).await;
        let intent = c.intent();
        // The state machine refuses to remove a network in use, and names the service.
        let used = intent.services.values().any(|s| s.networks().any(|n| *n == name));
        let mut stopping = false;
        if let Some(network) = intent.networks.get(&name).filter(|_| !used) {
            stopping = wait_for_tasks(&c, &name, network.vni, began, query.grace_ms.map(Duration::from_millis)).await?;
        }
        let (patch, remove) = (
            ObjectPatch::removed(&name, true),
            Command::RemoveNetwork { name: name.clone() },
        );
        if stopping {
            return Ok(Command::SetFields { patch, command: None });
        }
        // The log removes this network only with the field.
        let is_default = name.as_str() == "default" && intent.networks.contains_key(&name);
        Ok(if is_default { remove.with_fields(patch) } else { remove })
    };
    let Changed { revision, applied, .. } = commit(&c, &condition, prepare).await?;
    Ok(Answer(ChangeAnswer {
        revision,
        message: match applied {
            Applied::Unchanged => format!("there is no network {name}"),
            _ => format!("network {name} is removed"),
        },
    }))
}

/// The proxy leaves a network by an update, once no route needs it. `docker stack rm` does not wait for that.
async fn wait_for_proxy(c: &ClusterMember, name: &Name) {
    let is_left = |intent: &Intent| {
        // A VIP stays until the update has ended.
        let users = intent
            .services
            .iter()
            .filter(|(_, s)| s.vips.contains_key(name) || s.networks().any(|n| n == name));
        name.as_str() == PROXY
            || netd_https::proxy::find(intent).is_none()
            || !users.map(|(user, _)| user.as_str()).eq([PROXY])
    };
    // The watch's own value may lack the removal of the service. After the timeout the log refuses, and names the proxy.
    let _ = tokio::time::timeout(LEAVING, c.intent_changes().wait_for(|_| is_left(&c.intent()))).await;
}

/// Waits for the tasks of removed services to leave a network, and refuses if other endpoints stay on it. Returns whether
/// some still stop after `grace`.
async fn wait_for_tasks(
    c: &ClusterMember,
    name: &Name,
    vni: Vni,
    began: Instant,
    grace: Option<Duration>,
) -> Result<bool, Fail> {
    let mut facts = c.facts_changes();
    let until = began + grace.unwrap_or(LEAVING).min(LEAVING);
    loop {
        let (intent, now) = (c.intent(), facts.borrow_and_update().clone());
        let on_network = view::endpoints(&intent, &now).filter(|e| e.row.vni == vni);
        let (ending, left): (Vec<_>, Vec<_>) = on_network.partition(|e| match (&e.row.service, e.row.slot) {
            // No service is on the network any more, so a task of the proxy is being replaced.
            (Some(service), Some(slot)) => !intent.holds(service, e.node, slot) || service.as_str() == PROXY,
            _ => false,
        });
        if !left.is_empty() {
            let left: Vec<String> = left.iter().take(3).map(|e| format!("{} on {}", e.id, e.node)).collect();
            return Err(Fail(
                ApiError::new(
                    Code::Conflict,
                    format!("network {name} is in use by endpoints: {}", left.join(", ")),
                    format!("netctl service ls --filter networks={name}\non that node: netctl endpoint ls"),
                )
                .because("in_use")
                .about("network", name),
            ));
        }
        let answers = |node: NodeId| node == c.me || now.health.get(&node) == Some(&NodeHealth::Ready);
        let Some(task) = ending.iter().find(|e| answers(e.node)) else {
            return Ok(false);
        };
        if timeout_at(until, facts.changed()).await.is_err() {
            if grace.is_some() {
                return Ok(true);
            }
            let (id, node) = (task.id, task.node);
            let message = format!("network {name} is in use by task {id} on {node}, which has not stopped yet");
            let hint = format!("wait for its runner, or on that node: netctl endpoint rm {id}");
            let refusal = model::ApiError::new(Code::Conflict, message, hint);
            return Err(refusal.because("in_use").about("network", name).into());
        }
    }
}
