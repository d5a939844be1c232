//! Handles `/v1/networks`, which lists, creates and removes overlay networks.
//!
//! The intent, the cluster's desired state, defines the networks. The facts, which the nodes gossip, show their
//! endpoints. A network that is removed while tasks still stop on it is only marked, and hidden from clients.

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
use netd_gossip::facts::EndpointFact;
use netd_leader::network_check::prepare_creation;
use netd_lifecycle::ClusterMember;
use netd_manager::Changed;
use tokio::time::{Instant, timeout_at};

use crate::{
    ApiState,
    feed::{self, Resource},
    forward::change::commit,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
        labels,
        page::{ListQuery, Page, range_after},
        parameters::Query,
    },
    pipeline::condition::{IfMatch, IfNoneMatch, Tagged},
};

/// How long to wait for tasks of removed services to leave a network. Shorter than the clients' timeout.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(25);
/// The most endpoints that a refused removal names.
const MAX_NAMED_ENDPOINTS: usize = 3;

/// Describes networks as clients see them. One pass over the services and endpoints serves all.
fn describe<'a>(
    member: &ClusterMember,
    intent: &'a Intent,
    networks: impl IntoIterator<Item = (&'a Name, &'a Network)>,
) -> Vec<NetworkView> {
    let (facts, reconciled) = (member.facts(), member.reconciled());
    let networks = BTreeMap::from_iter(networks);
    let mut addresses = usage(intent, &facts, |name| networks.contains_key(name));

    let mut services: BTreeMap<&Name, Vec<Name>> = BTreeMap::new();
    for (name, service) in &intent.services {
        for network in service.networks().filter(|network| networks.contains_key(network)) {
            services.entry(network).or_default().push(name.clone());
        }
    }
    let mut endpoints: BTreeMap<Vni, u32> = BTreeMap::new();
    for row in facts.rows.values().flat_map(|rows| rows.values()) {
        if let RowBody::Endpoint(endpoint) = &row.body {
            *endpoints.entry(endpoint.vni).or_default() += 1;
        }
    }

    let views = networks.into_iter().map(|(name, network)| {
        let key = ObjectKey::Network(name.clone());
        NetworkView {
            meta: intent.meta(&key),
            labels: intent.record(&key).labels.clone(),
            annotations: intent.record(&key).annotations.clone(),
            name: name.clone(),
            network: network.clone(),
            services: services.remove(name).unwrap_or_default(),
            endpoints: endpoints.get(&network.vni).copied().unwrap_or(0),
            addresses: addresses.remove(name),
            blocks: blocks_by_node(intent, network),
            here: reconciled.locations.networks.get(&network.vni).cloned(),
        }
    });
    views.collect()
}

fn blocks_by_node(intent: &Intent, network: &Network) -> BTreeMap<NodeId, Vec<String>> {
    let mut blocks: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for (index, owner) in intent.blocks.get(&network.vni).into_iter().flatten() {
        let (v4, v6) = network.block(*index);
        let list = blocks.entry(*owner).or_default();
        list.push(v4.to_string());
        list.extend(v6.map(|subnet| subnet.to_string()));
    }
    blocks
}

pub(crate) fn views(member: &ClusterMember) -> Vec<NetworkView> {
    let intent = member.intent();
    let visible = intent
        .networks
        .iter()
        .filter(|(name, _)| !intent.fields.is_removed(name));
    describe(member, &intent, visible)
}

pub(crate) async fn list(
    State(daemon): State<ApiState>,
    Query(query): Query<ListQuery>,
) -> Result<Page<NetworkView>, Fail> {
    let member = daemon.cluster()?;
    let range = range_after(query.after::<Name>()?);
    let (sources, position) = feed::for_list(&daemon, &member, Resource::Networks).await;

    let matching = sources
        .intent
        .networks
        .range(range)
        .filter(|(name, _)| !sources.intent.fields.is_removed(name))
        .filter(|(name, _)| query.label.matches(labels::of_network(&sources.intent, name)));
    let (page, next) = query.take(matching);
    let items = describe(&member, &sources.intent, page);
    Ok(Page { items, next, position })
}

pub(crate) async fn inspect(State(daemon): State<ApiState>, path: Path<String>) -> Result<Tagged<NetworkView>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let intent = member.intent();
    let network = find_network(&intent, &name)?;

    let tag = etag::with_fields(
        etag::of_network(network),
        &intent.fields,
        &ObjectKey::Network(name.clone()),
    );
    Ok(Tagged(tag, describe(&member, &intent, [(&name, network)]).remove(0)))
}

/// Looks up a network. One that is marked as removed counts as missing.
pub(crate) fn find_network<'a>(intent: &'a Intent, name: &Name) -> Result<&'a Network, Fail> {
    match intent.networks.get(name) {
        Some(network) if !intent.fields.is_removed(name) => Ok(network),
        _ => Err(Fail::new(
            Code::NotFound,
            format!("no network {name}"),
            "netctl network ls",
        )),
    }
}

/// Creates a network, and warns if its name would hide public DNS names.
pub(crate) async fn create(
    State(daemon): State<ApiState>,
    IfNoneMatch(condition): IfNoneMatch,
    path: Path<String>,
    Body(spec): Body<NetworkSpec>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    // Fail at once on a worker. `commit` would fail too, but the `join!` below would still await the DNS query.
    member.manager()?;

    let further: String = spec
        .further_subnets
        .iter()
        .map(|subnet| format!(", {subnet}"))
        .collect();
    let (changed, is_top_level_domain) = tokio::join!(
        commit(&member, &condition, prepare_creation(&member, &name, spec).err_into()),
        member.names().server().is_top_level(&name)
    );
    let Changed { revision, applied, .. } = changed?;

    let mut message = match applied {
        Applied::Network { vni, subnet, subnet6 } => {
            let v6 = subnet6.map(|subnet| format!(" and {subnet}")).unwrap_or_default();
            format!("network {name}: VNI {vni}, {subnet}{further}{v6}")
        }
        _ => format!("network {name} is unchanged"),
    };
    if member.intent().fields.awaits_encryption(&name) {
        message += "\nit turns encryption on for the whole cluster, and its tasks start when that is done";
    }
    if is_top_level_domain {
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
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Query(query): Query<RemoveNetworkQuery>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let prepare = prepare_removal(&member, &name, query.grace_ms.map(Duration::from_millis));
    let Changed { revision, applied, .. } = commit(&member, &condition, prepare).await?;
    Ok(Answer(ChangeAnswer {
        revision,
        message: match applied {
            Applied::Unchanged => format!("there is no network {name}"),
            _ => format!("network {name} is removed"),
        },
    }))
}

/// Waits for the network to empty, and returns the command that removes it, or that marks it if tasks still stop.
async fn prepare_removal(member: &ClusterMember, name: &Name, grace: Option<Duration>) -> Result<Command, Fail> {
    let started = Instant::now();
    wait_for_proxy(member, name).await;

    // The state machine refuses to remove a network in use, and names the service.
    let intent = member.intent();
    let is_used = intent
        .services
        .values()
        .any(|service| service.networks().any(|network| network == name));
    let has_stopping_tasks = match intent.networks.get(name) {
        Some(network) if !is_used => wait_for_tasks(member, name, network.vni, started, grace).await?,
        _ => false,
    };

    let mark_removed = ObjectPatch::removed(name, true);
    if has_stopping_tasks {
        return Ok(Command::SetFields {
            patch: mark_removed,
            command: None,
        });
    }

    // The state machine removes the network `default` only together with the mark.
    let remove = Command::RemoveNetwork { name: name.clone() };
    let is_default = name.as_str() == "default" && intent.networks.contains_key(name);
    Ok(if is_default {
        remove.with_fields(mark_removed)
    } else {
        remove
    })
}

/// Waits while the HTTPS proxy is the only service on the network.
///
/// The proxy leaves by an update, once no route needs the network. `docker stack rm` does not wait for that.
async fn wait_for_proxy(member: &ClusterMember, name: &Name) {
    // Read the intent afresh, since the channel's value may still have a removed service. After a timeout, the state
    // machine refuses the removal and names the proxy.
    let mut changes = member.intent_changes();
    let has_left = changes.wait_for(|_| !is_used_by_proxy_alone(&member.intent(), name));
    let _ = tokio::time::timeout(LEAVE_TIMEOUT, has_left).await;
}

fn is_used_by_proxy_alone(intent: &Intent, name: &Name) -> bool {
    // The proxy never leaves its own network by an update, and a user's service of its name is not the proxy.
    if name.as_str() == PROXY || netd_https::proxy::find(intent).is_none() {
        return false;
    }

    // A VIP stays until the update has ended.
    let users = intent
        .services
        .iter()
        .filter(|(_, service)| service.vips.contains_key(name) || service.networks().any(|network| network == name));
    users.map(|(user, _)| user.as_str()).eq([PROXY])
}

/// Waits for the tasks of removed services to leave a network. Fails if other endpoints stay on it.
///
/// Returns whether some tasks are still stopping after `grace`. Without `grace`, that is an error.
async fn wait_for_tasks(
    member: &ClusterMember,
    name: &Name,
    vni: Vni,
    started: Instant,
    grace: Option<Duration>,
) -> Result<bool, Fail> {
    let mut facts = member.facts_changes();
    let deadline = started + grace.unwrap_or(LEAVE_TIMEOUT).min(LEAVE_TIMEOUT);
    loop {
        let intent = member.intent();
        let current_facts = facts.borrow_and_update().clone();
        let on_network = view::endpoints(&intent, &current_facts).filter(|endpoint| endpoint.row.vni == vni);
        let (ending, staying): (Vec<_>, Vec<_>) = on_network.partition(|endpoint| is_ending_task(&intent, endpoint));
        if !staying.is_empty() {
            return Err(endpoints_in_use_error(name, &staying).into());
        }

        // A node that is away cannot announce the end of its tasks, so they do not delay the removal.
        let is_reachable =
            |node: NodeId| node == member.me || current_facts.health.get(&node) == Some(&NodeHealth::Ready);
        let Some(task) = ending.iter().find(|endpoint| is_reachable(endpoint.node)) else {
            return Ok(false);
        };
        if timeout_at(deadline, facts.changed()).await.is_err() {
            if grace.is_some() {
                return Ok(true);
            }
            let id = task.id;
            let node = task.node;
            let message = format!("network {name} is in use by task {id} on {node}, which has not stopped yet");
            let hint = format!("wait for its runner, or on that node: netctl endpoint rm {id} --force");
            let refusal = model::ApiError::new(Code::Conflict, message, hint);
            return Err(refusal.because("in_use").about("network", name).into());
        }
    }
}

/// Whether an endpoint on a network that no service uses any more will go away by itself.
fn is_ending_task(intent: &Intent, endpoint: &EndpointFact<'_>) -> bool {
    match (&endpoint.row.service, endpoint.row.slot) {
        // A task of the proxy keeps its slot, but is being replaced by one without this network.
        (Some(service), Some(slot)) => !intent.holds(service, endpoint.node, slot) || service.as_str() == PROXY,
        // This is no task, so it stays until its owner detaches it.
        _ => false,
    }
}

fn endpoints_in_use_error(name: &Name, endpoints: &[EndpointFact<'_>]) -> ApiError {
    let named: Vec<String> = endpoints
        .iter()
        .take(MAX_NAMED_ENDPOINTS)
        .map(|endpoint| format!("{} on {}", endpoint.id, endpoint.node))
        .collect();
    ApiError::new(
        Code::Conflict,
        format!("network {name} is in use by endpoints: {}", named.join(", ")),
        format!("netctl service ls --filter networks={name}\non that node: netctl endpoint ls"),
    )
    .because("in_use")
    .about("network", name)
}
