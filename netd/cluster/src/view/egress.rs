//! Finds the way out of the services with `--egress`: the node that has their address, or the task of their gateway.

use std::{collections::BTreeSet, net::IpAddr};

use model::{
    Intent, Name, NodeId, Vni,
    intent::Service,
    problem::{Cause, Problem},
    spec::Egress,
};
use netd_gossip::facts::{EndpointFact, Facts, is_forwarding, node_row};

use super::{
    changed_endpoints, changed_nodes, endpoints,
    gateways::{choose_for_vip, is_gateway},
    holders,
};

/// The option `--egress` of a service, if that exists and has one.
pub fn egress_of<'a>(intent: &'a Intent, service: Option<&Name>) -> Option<&'a Egress> {
    intent.services.get(service?)?.spec.egress.as_ref()
}

/// The services that have the option.
pub fn users(intent: &Intent) -> impl Iterator<Item = (&Name, &Service, &Egress)> {
    let services = intent.services.iter();
    services.filter_map(|(name, service)| Some((name, service, service.spec.egress.as_ref()?)))
}

/// The addresses that are certain to belong to nodes, so that traffic to them stays inside the cluster.
///
/// That excludes the further addresses in a confined worker's row. By naming partners' addresses there, such a worker
/// could otherwise make other nodes send to them from their own. Its addresses for the tunnel and for gossip count
/// only if the leader has confirmed them, in `address_claims`.
pub fn proven_node_addresses(intent: &Intent, facts: &Facts) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::from_iter(intent.fields.cluster.addresses.keys().copied());
    addresses.extend(users(intent).flat_map(|(_, _, egress)| egress.addresses()));

    for (id, node) in &intent.nodes {
        let row = node_row(facts, *id);
        let in_row = row.into_iter().flat_map(|row| [row.datapath_addr, row.gossip.ip()]);
        let claimed = in_row.chain(node.machine.address);
        addresses.extend(claimed.filter(|address| is_credible(intent, *id, *address)));

        if let Some(row) = row
            && !intent.is_confined(*id)
        {
            addresses.extend(&row.other_addresses);
        }
    }
    addresses
}

/// Whether other nodes may believe `node` that `address` is that of its tunnel or of its gossip.
pub(crate) fn is_credible(intent: &Intent, node: NodeId, address: IpAddr) -> bool {
    if !intent.is_confined(node) {
        return true;
    }

    let reported = intent.nodes.get(&node).and_then(|node| node.machine.address);
    intent.fields.node(node).connects_from.or(reported) == Some(address)
}

/// Returns the living node that has an egress address.
///
/// An address that is not floating counts only if exactly one living node names it as its own. A confined worker's
/// word counts only if no other node names it, not even a dead one.
pub fn holder(intent: &Intent, facts: &Facts, address: IpAddr) -> Option<NodeId> {
    if intent.fields.cluster.addresses.contains_key(&address) {
        return holders::holder(intent, facts, address).filter(|node| intent.nodes.contains_key(node));
    }

    let mut owners = owners(intent, facts, address);
    if owners.len() > 1 {
        owners.retain(|node| !intent.is_confined(*node));
    }
    owners.retain(|node| is_forwarding(facts, *node));
    match owners[..] {
        [node] => Some(node),
        _ => None,
    }
}

/// The nodes whose rows name `address` as their own.
fn owners(intent: &Intent, facts: &Facts, address: IpAddr) -> Vec<NodeId> {
    let has_address = |node: &NodeId| {
        node_row(facts, *node).is_some_and(|row| {
            row.datapath_addr == address || row.gossip.ip() == address || row.other_addresses.contains(&address)
        })
    };
    intent.nodes.keys().copied().filter(has_address).collect()
}

/// Returns the endpoint of the service `gateway` that gets the packets of its clients on a network. All nodes choose
/// alike, and as for a route via the gateway's VIP.
pub fn gateway_endpoint<'a>(
    intent: &'a Intent,
    facts: &'a Facts,
    gateway: &Name,
    vni: Vni,
) -> Option<EndpointFact<'a>> {
    let candidates = endpoints(intent, facts).filter(|endpoint| {
        endpoint.row.vni == vni && endpoint.row.service.as_ref() == Some(gateway) && is_gateway(intent, *endpoint)
    });
    choose_for_vip(facts, candidates)
}

/// The network on which a service's tasks reach `gateway`: the first one of both, where internal ones come last.
pub fn shared_network<'a>(intent: &Intent, service: &'a Service, gateway: &Name) -> Option<&'a Name> {
    let gateway = intent.services.get(gateway)?;
    let networks = service.spec.networks.iter();
    networks
        .filter(|network| gateway.spec.networks.contains(network))
        .min_by_key(|network| intent.networks.get(*network).is_none_or(|network| network.internal))
}

/// Whether `network` leads to the gateway that is the way out of `service`.
pub fn leads_to_gateway(intent: &Intent, service: &Service, network: &Name) -> bool {
    let gateway = model::egress::gateway_of(&service.spec).and_then(|name| intent.services.get(name));
    gateway.is_some_and(|gateway| gateway.spec.gateway && gateway.spec.networks.contains(network))
}

/// Lists a service's networks in the order in which its tasks choose their default route of each address family.
///
/// Those that lead to its gateway come first, and internal ones last. The crate `overlay` writes the routes, and must
/// agree with this order.
pub fn networks_by_default_route<'a>(intent: &Intent, service: &'a Service) -> Vec<&'a Name> {
    let mut names = Vec::from_iter(&service.spec.networks);
    names.sort_by_key(|name| {
        let is_internal = intent.networks.get(*name).is_none_or(|network| network.internal);
        (!leads_to_gateway(intent, service, name), is_internal)
    });
    names
}

/// Describes each way out that refuses its service's connections now.
pub fn problems(intent: &Intent, facts: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, service, egress) in users(intent) {
        let obstacles = match egress.gateway() {
            Some(gateway) => Vec::from_iter(gateway_obstacle(intent, facts, service, gateway)),
            None => Vec::from_iter(
                egress
                    .addresses()
                    .filter_map(|address| address_obstacle(intent, facts, name, address)),
            ),
        };
        problems.extend(obstacles.into_iter().map(|(why, hint)| {
            let message = model::egress::closed_way_prefix(name) + &why;
            Problem::new(message, hint).about_service(name).caused_by(Cause::Egress)
        }));
    }
    problems
}

/// Why no task of `gateway` takes the service's packets, and a hint.
pub(super) fn gateway_obstacle(
    intent: &Intent,
    facts: &Facts,
    service: &Service,
    gateway: &Name,
) -> Option<(String, String)> {
    let Some(found) = intent.services.get(gateway) else {
        let why = format!("its gateway {gateway} does not exist");
        return Some((why, "netctl service ls".to_owned()));
    };
    if !found.spec.gateway {
        let why = format!("{gateway} is not marked as a gateway");
        return Some((why, format!("netctl service update {gateway} --gateway")));
    }
    let Some(network) = shared_network(intent, service, gateway).and_then(|name| intent.networks.get(name)) else {
        let why = format!("its gateway {gateway} is on none of its networks");
        return Some((why, format!("netctl service inspect {gateway}")));
    };

    if gateway_endpoint(intent, facts, gateway, network.vni).is_some() {
        return None;
    }
    let why = format!("its gateway {gateway} has no ready task");
    Some((why, format!("netctl service ps {gateway}")))
}

/// Why no node sends from `address`, and a hint.
pub(super) fn address_obstacle(
    intent: &Intent,
    facts: &Facts,
    service: &Name,
    address: IpAddr,
) -> Option<(String, String)> {
    if holder(intent, facts, address).is_some() {
        return None;
    }
    if intent.fields.cluster.addresses.contains_key(&address) {
        let why = format!("no node holds its egress address {address}");
        return Some((why, format!("netctl address inspect {address}")));
    }

    let hostname = |node: &NodeId| Some(intent.nodes.get(node)?.hostname.as_str());
    let owners: Vec<&str> = owners(intent, facts, address).iter().filter_map(hostname).collect();
    let choose_another = format!("netctl service update {service} --egress ADDRESS");
    Some(match owners[..] {
        [] => (format!("no node has its egress address {address}"), choose_another),
        [owner] => (
            format!("its egress address {address} belongs to {owner}, which is down"),
            "netctl node ls".to_owned(),
        ),
        _ => (
            format!("several nodes name its egress address {address}: {}", owners.join(", ")),
            choose_another,
        ),
    })
}

/// Whether the endpoints that leave from an egress address, or the holder of a floating one, may differ between two
/// views. Of the endpoints, it reads only those that have changed.
pub fn clients_may_differ(before: (&Intent, &Facts), now: (&Intent, &Facts)) -> bool {
    let (old_intent, old_facts) = before;
    let (intent, facts) = now;
    let has_address = |name: Option<&Name>| egress_of(intent, name).is_some_and(|egress| egress.gateway().is_none());

    let mut floating = intent.fields.cluster.addresses.keys();
    if floating.any(|address| holder(old_intent, old_facts, *address) != holder(intent, facts, *address)) {
        return true;
    }

    let mut placed = old_intent.placements.diff(&intent.placements);
    if placed.any(|(name, ..)| has_address(Some(name))) {
        return true;
    }
    let changes = changed_endpoints(old_facts, facts, &changed_nodes(before, now));
    let mut rows = changes
        .iter()
        .flat_map(|change| change.before.into_iter().chain(change.now));
    rows.any(|row| has_address(row.service.as_ref()))
}
