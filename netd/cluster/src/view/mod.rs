//! Queries on a node's view of the cluster: which endpoints exist, and which may get new connections.
//!
//! The view joins the [`Intent`], the desired state from the Raft log, with the [`Facts`]: the rows that nodes gossip,
//! their health, and this node's [verdicts](netd_gossip::verdict) from probing them. DNS, load balancing and status
//! all use these functions, so they agree.

mod backend_counts;
mod changes;
pub mod egress;
pub mod gateways;
pub mod holders;
pub mod kept_ports;
mod locality;
pub mod port_hosts;
pub mod trusted_addresses;
pub mod ways_out;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use model::{
    EndpointId, EndpointRow, EndpointState, Intent, Name, NodeId, Proto, RowBody, RowKey,
    api::{BackendView, NodeHealth},
    intent::{PortKey, PublishedPort, Service},
    reasons::{BackendReason, task_messages},
    row::{describe_silence, listens},
    verdict::Verdict,
};
use netd_gossip::facts::{EndpointFact, Facts, endpoints_of, is_forwarding, node_row};

pub use backend_counts::{BackendCounts, HealthyBackends, count_backends};
pub use changes::{
    EndpointChange, EndpointIndex, ServiceSelection, changed_endpoints, changed_node_rows, changed_nodes,
    differ_in_remote_endpoints_alone, for_each_changed_row, service_of,
};
pub use locality::distance;

/// Whether a router forwards packets to this address, and they have one recipient.
pub fn is_routable_unicast(address: IpAddr) -> bool {
    let is_link_scoped = match address {
        IpAddr::V4(v4) => v4.is_broadcast() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !(is_link_scoped || address.is_unspecified() || address.is_loopback() || address.is_multicast())
}

/// Every endpoint of every node that is still a member, in the order of nodes and ids.
pub fn endpoints<'a>(intent: &'a Intent, facts: &'a Facts) -> impl Iterator<Item = EndpointFact<'a>> {
    let members = facts.rows.keys().filter(|node| intent.nodes.contains_key(node));
    members.flat_map(|node| endpoints_of(facts, *node))
}

/// The slots of a service that have an endpoint on a living node, each with that node. The service may be removed.
pub(crate) fn attached_slots(intent: &Intent, facts: &Facts, name: &Name) -> Vec<(u32, NodeId)> {
    // A task's endpoint is named `SERVICE.SLOT`, so those of one service are adjacent among a node's rows.
    // No slot has the number 0.
    let before_first = RowKey::Endpoint(EndpointId::task(name, 0));
    let prefix = format!("{name}.");
    let of_service = |key: &RowKey| matches!(key, RowKey::Endpoint(id) if id.as_str().starts_with(&prefix));

    let mut found = Vec::new();
    for (&node, rows) in &facts.rows {
        if intent.nodes.get(&node).is_none_or(|entry| entry.down) {
            continue;
        }
        for (_, row) in rows
            .after(Some(before_first.clone()))
            .take_while(|(key, _)| of_service(key))
        {
            if let RowBody::Endpoint(endpoint) = &row.body {
                found.extend(endpoint.slot.map(|slot| (slot, node)));
            }
        }
    }
    found
}

/// Like [`endpoints`], for the given keys. Skips missing ones.
pub fn endpoints_at<'a>(
    intent: &'a Intent,
    facts: &'a Facts,
    keys: &'a BTreeSet<(NodeId, EndpointId)>,
) -> impl Iterator<Item = EndpointFact<'a>> {
    keys.iter().filter_map(|(node, id)| {
        if !intent.nodes.contains_key(node) {
            return None;
        }
        let rows = facts.rows.get(node)?;
        match &rows.get(&RowKey::Endpoint(id.clone()))?.body {
            RowBody::Endpoint(row) => Some(EndpointFact { node: *node, id, row }),
            RowBody::Node(_) | RowBody::Address(_) | RowBody::Tombstone => None,
        }
    })
}

/// The service of the endpoint that has an address.
pub fn service_at<'a>(intent: &'a Intent, facts: &'a Facts, address: IpAddr) -> Option<&'a Name> {
    let (network_name, _) = overlay_containing(intent, address)?;
    let network = intent.networks.get(network_name)?;
    let offset = network.offset_of(address)?;
    let owner = intent.address_holder(network.vni, offset)?;

    let endpoint = endpoints_of(facts, owner).find(|endpoint| endpoint.row.v4 == Some(network.v4(offset)))?;
    endpoint.row.service.as_ref()
}

/// Whether any member lacks late translation, so that senders must translate packets for its backends.
pub fn some_translate_early(intent: &Intent, facts: &Facts) -> bool {
    let mut rows = intent.nodes.keys().filter_map(|id| node_row(facts, *id));
    rows.any(|row| !row.datapath.translates_late())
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
pub fn unready_reason(intent: &Intent, facts: &Facts, endpoint: EndpointFact<'_>) -> Option<String> {
    explain_unready(intent, facts, endpoint).map(|(_, why)| why)
}

/// Returns the message of [`unready_reason`] with its typed reason.
fn explain_unready(intent: &Intent, facts: &Facts, endpoint: EndpointFact<'_>) -> Option<(BackendReason, String)> {
    if !is_forwarding(facts, endpoint.node) {
        return Some((BackendReason::NodeDown, format!("node {} is down", endpoint.node)));
    }
    if facts
        .verdicts
        .get(&endpoint.node)
        .is_some_and(|verdict| verdict.ended.contains(endpoint.id))
    {
        return Some((
            BackendReason::EndedUnreported,
            "ended while its netd is down".to_owned(),
        ));
    }

    // This comes first, since it may be the cause of a failed health check.
    if endpoint.row.state == EndpointState::Starting
        && let Some(fault) = endpoint.row.namespace_fault
    {
        return Some((BackendReason::Impaired, fault.to_string()));
    }

    match endpoint.row.state {
        EndpointState::Ready => None,
        EndpointState::Draining => Some((BackendReason::Other, "draining".to_owned())),
        EndpointState::Starting if endpoint.row.extras.healthy == Some(false) => {
            Some((BackendReason::Unhealthy, task_messages::UNHEALTHY.to_owned()))
        }
        EndpointState::Starting => {
            let service = endpoint.row.service.as_ref().and_then(|name| intent.services.get(name));
            let silence = service.and_then(|service| describe_total_silence(service, endpoint.row));
            Some(match silence {
                Some(silence) => (BackendReason::Other, silence),
                None => (BackendReason::Starting, "starting".to_owned()),
            })
        }
    }
}

/// Describes the target ports of an endpoint that listens on none of them. If it listens on any, it is unready
/// because of its process or its health check instead.
fn describe_total_silence(service: &Service, row: &EndpointRow) -> Option<String> {
    if target_ports(service, row).any(|target| listens(&row.listening, target)) {
        return None;
    }
    describe_unreachable_ports(row, target_ports(service, row))
}

/// The published ports on which an endpoint accepts new connections. `None` if it accepts none at all.
pub fn served_ports(intent: &Intent, row: &EndpointRow) -> Option<BTreeSet<PortKey>> {
    if row.state != EndpointState::Ready {
        return None;
    }
    let Some(service) = row.service.as_ref().and_then(|name| intent.services.get(name)) else {
        return Some(BTreeSet::new());
    };

    let served = service
        .ports
        .values()
        .filter(|port| listens(&row.listening, published_target(service, row, port)));
    Some(served.map(|port| port.spec.key()).collect())
}

/// Describes a task's target ports that have no listener.
pub fn describe_silent_ports(intent: &Intent, facts: &Facts, node: NodeId, task: &EndpointId) -> Option<String> {
    let row = facts.rows.get(&node)?.get(&RowKey::Endpoint(task.clone()))?;
    let RowBody::Endpoint(row) = &row.body else {
        return None;
    };
    let service = intent.services.get(row.service.as_ref()?)?;
    describe_unreachable_ports(row, ports_without_listener(service, row))
}

/// The ports of a service's tasks to which the cluster's proxy connects.
pub fn routed_ports(service: &Service) -> impl Iterator<Item = (Proto, u16)> {
    let ports = model::https::routed_ports(&service.spec);
    ports.into_iter().map(|port| (Proto::Tcp, port))
}

/// The ports on which an endpoint should listen: the targets of published ports, and the [`routed_ports`].
fn target_ports(service: &Service, row: &EndpointRow) -> impl Iterator<Item = (Proto, u16)> {
    let published = service
        .ports
        .values()
        .map(move |port| published_target(service, row, port));
    published.chain(routed_ports(service))
}

fn ports_without_listener(service: &Service, row: &EndpointRow) -> impl Iterator<Item = (Proto, u16)> {
    target_ports(service, row).filter(move |target| !listens(&row.listening, *target))
}

/// Describes `ports` on which an endpoint cannot be reached, and says which of them it binds only on loopback.
/// Returns `None` if `ports` is empty.
pub fn describe_unreachable_ports(row: &EndpointRow, ports: impl IntoIterator<Item = (Proto, u16)>) -> Option<String> {
    let (loopback, closed): (BTreeSet<_>, BTreeSet<_>) =
        ports.into_iter().partition(|port| row.extras.loopback.contains(port));

    let mut parts = Vec::new();
    if !closed.is_empty() {
        parts.push(describe_silence(closed, false));
    }
    if !loopback.is_empty() {
        parts.push(describe_silence(loopback, true));
    }
    if parts.is_empty() { None } else { Some(parts.join("; ")) }
}

/// The backends of the `wanted` services, as this node sees them.
pub fn backends(intent: &Intent, facts: &Facts, wanted: impl Fn(&Name) -> bool) -> BTreeMap<Name, Vec<BackendView>> {
    let mut by_service: BTreeMap<Name, Vec<BackendView>> = BTreeMap::new();
    for endpoint in endpoints(intent, facts) {
        let Some(name) = endpoint.row.service.as_ref().filter(|name| wanted(name)) else {
            continue;
        };

        let service = intent.services.get(name).into_iter();
        let (reason, why) = explain_unready(intent, facts, endpoint).unzip();
        let backend = BackendView {
            endpoint: endpoint.id.clone(),
            node: endpoint.node,
            hostname: intent
                .nodes
                .get(&endpoint.node)
                .map(|node| node.hostname.clone())
                .unwrap_or_default(),
            slot: endpoint.row.slot,
            vni: endpoint.row.vni,
            v4: endpoint.row.v4,
            v6: endpoint.row.v6,
            state: endpoint.row.state,
            in_use: reason.is_none(),
            why,
            reason,
            listening: endpoint.row.listening.clone(),
            silent: service
                .flat_map(|service| ports_without_listener(service, endpoint.row))
                .collect(),
            loopback: endpoint.row.extras.loopback.clone(),
        };

        match by_service.get_mut(name) {
            Some(all) => all.push(backend),
            None => {
                by_service.insert(name.clone(), vec![backend]);
            }
        }
    }
    by_service
}

/// Updates `acks`, the row versions that this node acknowledges once it has applied `now`.
///
/// An owner has an entry, with its highest version, while one of its endpoints drains or asks for an acknowledgement.
pub fn update_pending_acks(acks: &mut BTreeMap<NodeId, u64>, before: &Facts, now: &Facts) {
    for (owner, _, rows) in before.rows.diff(&now.rows) {
        let needs_ack = rows
            .into_iter()
            .flat_map(|rows| rows.values())
            .any(|row| match &row.body {
                RowBody::Endpoint(endpoint) => endpoint.state == EndpointState::Draining || endpoint.awaits_ack,
                _ => false,
            });
        if needs_ack {
            acks.insert(*owner, now.newest(*owner));
        } else {
            acks.remove(owner);
        }
    }
}

/// The protocol and port of an endpoint to which a published port leads.
fn published_target(service: &Service, row: &EndpointRow, port: &PublishedPort) -> (Proto, u16) {
    let target = remote_target_port(service, row, port).unwrap_or(port.spec.target);
    (port.spec.proto, target)
}

/// The target of a published port on a remote endpoint. A task that awaits replacement keeps the port that it listens
/// on, even if the log already names a new one.
pub fn remote_target_port(service: &Service, row: &EndpointRow, port: &PublishedPort) -> Option<u16> {
    let target = service.target(row.slot, port)?;
    let has_listener = |number: &u16| listens(&row.listening, (port.spec.proto, *number));
    if row.slot.is_none() || has_listener(&target) {
        return Some(target);
    }
    service.targets_before(port).find(has_listener).or(Some(target))
}

/// The overlay network that contains a host's address, if any. Members would treat it as a task's address and never
/// reach the host.
pub fn overlay_containing(intent: &Intent, address: IpAddr) -> Option<(&Name, IpNet)> {
    intent
        .networks
        .iter()
        .find_map(|(name, network)| Some((name, network.subnet_of(address)?)))
}
