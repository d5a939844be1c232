//! A node's view: pure functions that join intent with facts. DNS, balancing and status all use them, so they agree.

mod changes;
mod locality;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use model::{
    EndpointId, EndpointRow, EndpointState, Intent, Name, NodeId, NodeRow, Proto, RowBody, RowKey,
    api::{BackendView, NodeHealth},
    intent::{PortKey, PublishedPort, Service},
    reasons::v0_4,
    row::{describe_silence, listens},
    verdict::Verdict,
};

use crate::rows::Facts;

pub use changes::{
    EndpointChange, EndpointIndex, ServiceSelection, changed_endpoints, changed_node_rows, changed_nodes,
    changed_services, differ_in_remote_endpoints_alone, each_difference, each_row, service_of,
};
pub use locality::distance;

/// An endpoint as known from gossip.
#[derive(Debug, Clone, Copy)]
pub struct EndpointFact<'a> {
    /// Owner.
    pub node: NodeId,
    /// Id on its owner.
    pub id: &'a EndpointId,
    pub row: &'a EndpointRow,
}

/// Every endpoint of every node that is still a member, in the order of nodes and ids.
pub fn endpoints<'a>(intent: &'a Intent, facts: &'a Facts) -> impl Iterator<Item = EndpointFact<'a>> {
    let members = facts.rows.keys().filter(|node| intent.nodes.contains_key(node));
    members.flat_map(|node| endpoints_of(facts, *node))
}

/// The endpoints of one node.
pub fn endpoints_of(facts: &Facts, node: NodeId) -> impl Iterator<Item = EndpointFact<'_>> {
    let rows = facts.rows.get(&node).into_iter().flat_map(|rows| rows.iter());
    rows.filter_map(move |(key, row)| match (key, &row.body) {
        (RowKey::Endpoint(id), RowBody::Endpoint(row)) => Some(EndpointFact { node, id, row }),
        _ => None,
    })
}

/// Like [`endpoints`], for the given keys. Skips missing ones.
pub fn endpoints_at<'a>(
    intent: &'a Intent,
    facts: &'a Facts,
    at: &'a BTreeSet<(NodeId, EndpointId)>,
) -> impl Iterator<Item = EndpointFact<'a>> {
    at.iter().filter_map(|(node, id)| {
        let rows = facts.rows.get(node).filter(|_| intent.nodes.contains_key(node))?;
        match &rows.get(&RowKey::Endpoint(id.clone()))?.body {
            RowBody::Endpoint(row) => Some(EndpointFact { node: *node, id, row }),
            RowBody::Node(_) | RowBody::Address(_) | RowBody::Tombstone => None,
        }
    })
}

/// The service of the endpoint that has an address.
pub fn service_at<'a>(intent: &'a Intent, facts: &'a Facts, address: IpAddr) -> Option<&'a Name> {
    let network = intent.networks.get(inside(intent, address)?.0)?;
    let offset = network.offset_of(address)?;
    let mut there = endpoints_of(facts, intent.address_holder(network.vni, offset)?);
    there
        .find(|e| e.row.v4 == Some(network.v4(offset)))?
        .row
        .service
        .as_ref()
}

/// A node's own row.
pub fn node_row(facts: &Facts, node: NodeId) -> Option<&NodeRow> {
    match &facts.rows.get(&node)?.get(&RowKey::Node)?.body {
        RowBody::Node(row) => Some(row),
        _ => None,
    }
}

/// Whether any member lacks late translation, so that senders must translate packets for its backends.
pub fn some_translate_early(intent: &Intent, facts: &Facts) -> bool {
    let mut rows = intent.nodes.keys().filter_map(|id| node_row(facts, *id));
    rows.any(|row| !row.datapath.supports(model::Feature::LateTranslation))
}

/// Whether a node's endpoints may get new connections. A live host keeps forwarding while its daemon is down
/// (docs/design/contracts.md, "Death").
pub fn forwards(facts: &Facts, node: NodeId) -> bool {
    !matches!(facts.health.get(&node), Some(NodeHealth::Down))
}

/// Like [`forwards`], for the connections that begin on this node.
pub fn is_reached(facts: &Facts, node: NodeId) -> bool {
    let has_fault = facts.verdicts.get(&node).is_some_and(|verdict| verdict.fault.is_some());
    forwards(facts, node) && !facts.unreached.contains(&node) && !has_fault
}

/// Whether this node's balancing and names may lead to an endpoint, whatever its state.
pub fn is_usable(facts: &Facts, e: EndpointFact<'_>) -> bool {
    match facts.verdicts.get(&e.node) {
        Some(verdict) if verdict.ended.contains(e.id) => false,
        Some(verdict) if is_spared(verdict, e) => !facts.unreached.contains(&e.node),
        _ => is_reached(facts, e.node),
    }
}

/// Nothing can stand in for an endpoint without a service.
fn is_spared(verdict: &Verdict, e: EndpointFact<'_>) -> bool {
    verdict.fault.is_some_and(|fault| fault.is_doubt())
        && e.row
            .service
            .as_ref()
            .is_none_or(|service| verdict.spared.contains(service))
}

/// A node's health as users see it. One whose netd answers is not ready while it cannot do its work.
pub fn shown_health(facts: &Facts, me: NodeId, node: NodeId) -> NodeHealth {
    match facts.verdicts.get(&node) {
        Some(verdict) if verdict.is_unfit() => NodeHealth::Down,
        Some(verdict) if verdict.is_stuck() => NodeHealth::Unknown,
        _ if node == me => NodeHealth::Ready,
        _ => facts.health.get(&node).copied().unwrap_or(NodeHealth::Unknown),
    }
}

/// Whether a node reports that it cannot apply the cluster's changes. Nothing should wait for it.
pub fn is_stuck(facts: &Facts, node: NodeId) -> bool {
    facts.verdicts.get(&node).is_some_and(Verdict::is_stuck)
}

/// Why an endpoint does not count as ready, or `None` if it does. See also [`is_usable`].
pub fn out_because(intent: &Intent, facts: &Facts, e: EndpointFact<'_>) -> Option<String> {
    if !forwards(facts, e.node) {
        return Some(format!("node {} is down", e.node));
    }
    if facts
        .verdicts
        .get(&e.node)
        .is_some_and(|verdict| verdict.ended.contains(e.id))
    {
        return Some("ended while its netd is down".to_owned());
    }
    match e.row.state {
        EndpointState::Ready => None,
        EndpointState::Draining => Some("draining".to_owned()),
        EndpointState::Starting if e.row.extras.healthy == Some(false) => Some(v0_4::UNHEALTHY.to_owned()),
        EndpointState::Starting => {
            let service = e.row.service.as_ref().and_then(|s| intent.services.get(s));
            let targets = |really| service.into_iter().flat_map(move |s| targets(s, e.row, really));
            // If it listens, the cause is its process or its health check.
            let silent = nothing_listens(e.row, targets(false).filter(|_| targets(true).next().is_none()));
            Some(silent.unwrap_or_else(|| v0_4::STARTING.to_owned()))
        }
    }
}

/// The published ports on which an endpoint accepts new connections. `None` if it accepts none at all.
pub fn served(intent: &Intent, row: &EndpointRow) -> Option<BTreeSet<PortKey>> {
    let service = row.service.as_ref().and_then(|s| intent.services.get(s));
    let ports = service.into_iter().flat_map(|s| listened(s, row, true));
    (row.state == EndpointState::Ready).then(|| ports.map(|(p, _)| p.spec.key()).collect())
}

/// Describes a task's target ports that have no listener.
pub fn silence(intent: &Intent, facts: &Facts, node: NodeId, task: &EndpointId) -> Option<String> {
    let row = facts.rows.get(&node)?.get(&RowKey::Endpoint(task.clone()))?;
    let RowBody::Endpoint(row) = &row.body else {
        return None;
    };
    nothing_listens(row, targets(intent.services.get(row.service.as_ref()?)?, row, false))
}

/// The ports of a service's tasks to which the cluster's proxy connects.
pub fn routed_ports(service: &Service) -> impl Iterator<Item = (Proto, u16)> {
    service.spec.fields.https.values().map(|route| (Proto::Tcp, route.port))
}

/// The targets of [`listened`], and those of [`routed_ports`] likewise.
fn targets<'s>(service: &'s Service, row: &'s EndpointRow, really: bool) -> impl Iterator<Item = (Proto, u16)> {
    let routed = routed_ports(service).filter(move |at| listens(&row.listening, *at) == really);
    listened(service, row, really).map(|(_, at)| at).chain(routed)
}

/// Describes ports on which an endpoint cannot be reached. `None` if there are none.
pub fn nothing_listens(row: &EndpointRow, on: impl IntoIterator<Item = (Proto, u16)>) -> Option<String> {
    let (loopback, closed): (BTreeSet<_>, BTreeSet<_>) =
        on.into_iter().partition(|at| row.extras.loopback.contains(at));
    let parts: Vec<String> = [(closed, false), (loopback, true)]
        .into_iter()
        .filter(|(ports, _)| !ports.is_empty())
        .map(|(ports, on_loopback)| describe_silence(ports, on_loopback))
        .collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// The backends of the `wanted` services, as this node sees them.
pub fn backends(intent: &Intent, facts: &Facts, wanted: impl Fn(&Name) -> bool) -> BTreeMap<Name, Vec<BackendView>> {
    let mut out: BTreeMap<Name, Vec<BackendView>> = BTreeMap::new();
    for e in endpoints(intent, facts) {
        let Some(name) = e.row.service.as_ref().filter(|s| wanted(s)) else {
            continue;
        };
        let service = intent.services.get(name).into_iter();
        let why = out_because(intent, facts, e);
        let backend = BackendView {
            endpoint: e.id.clone(),
            node: e.node,
            hostname: intent
                .nodes
                .get(&e.node)
                .map(|n| n.hostname.clone())
                .unwrap_or_default(),
            slot: e.row.slot,
            vni: e.row.vni,
            v4: e.row.v4,
            v6: e.row.v6,
            state: e.row.state,
            in_use: why.is_none(),
            why,
            listening: e.row.listening.clone(),
            silent: service.flat_map(|s| targets(s, e.row, false)).collect(),
            loopback: e.row.extras.loopback.clone(),
        };
        match out.get_mut(name) {
            Some(all) => all.push(backend),
            None => drop(out.insert(name.clone(), vec![backend])),
        }
    }
    out
}

/// Updates the versions to acknowledge once `now` is applied: the highest of each owner whose endpoint drains or awaits that.
pub fn follow_held(held: &mut BTreeMap<NodeId, u64>, before: &Facts, now: &Facts) {
    for (owner, _, rows) in before.rows.diff(&now.rows) {
        let mut rows = rows.into_iter().flat_map(|rows| rows.values());
        match rows
            .any(|row| matches!(&row.body, RowBody::Endpoint(e) if e.state == EndpointState::Draining || e.awaits_ack))
        {
            true => held.insert(*owner, now.newest(*owner)),
            false => held.remove(owner),
        };
    }
}

/// A service's published ports that have a listener on an endpoint, or those that lack one. Yields each with its
/// target.
pub(crate) fn listened<'s>(
    service: &'s Service,
    row: &'s EndpointRow,
    really: bool,
) -> impl Iterator<Item = (&'s PublishedPort, (Proto, u16))> {
    let at = |p: &PublishedPort| (p.spec.proto, target_there(service, row, p).unwrap_or(p.spec.target));
    let all = service.ports.values().map(move |p| (p, at(p)));
    all.filter(move |(_, at)| listens(&row.listening, *at) == really)
}

/// The target of a published port on a remote endpoint. A task that awaits replacement keeps the port that it listens
/// on, even if the log already names a new one.
pub fn target_there(service: &Service, row: &EndpointRow, port: &PublishedPort) -> Option<u16> {
    let target = service.target(row.slot, port);
    let listens = |at: u16| listens(&row.listening, (port.spec.proto, at));
    match (row.slot, target) {
        (Some(_), Some(at)) if !listens(at) => service.targets_before(port).find(|at| listens(*at)).or(target),
        _ => target,
    }
}

/// The overlay network that contains a host's address, if any. Members would treat it as a task's address and never
/// reach the host.
pub fn inside(intent: &Intent, address: IpAddr) -> Option<(&Name, IpNet)> {
    intent
        .networks
        .iter()
        .find_map(|(name, n)| Some((name, n.subnet_of(address)?)))
}
