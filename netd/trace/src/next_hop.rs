//! Finds out what a task's route via an overlay's address leads to, and whether its source is allowed. Does no I/O.

use std::net::IpAddr;

use cluster::view::gateways::{choose_for_vip, is_gateway, is_gateway_service};
use model::{
    EndpointId, Name, NodeId,
    api::{Hop, HopKind},
};
use netd_gossip::facts::EndpointFact;

use crate::{
    hop::failed,
    source::{Source, View, address_of},
};

/// The endpoint that forwards the probe.
#[derive(Debug, Clone)]
pub(crate) struct Gateway {
    pub node: NodeId,
    pub id: EndpointId,
    pub address: IpAddr,
}

/// How a probe departs from the usual path, right after its client.
#[derive(Debug, Clone)]
pub(crate) enum Detour {
    Gateway(Gateway),
    /// The client's node drops the probe, for the reason in this hop.
    Dropped(Box<Hop>),
}

/// Returns the client's endpoint on the network that has `address`.
pub(crate) fn endpoint_towards<'a>(view: View<'a>, source: &Source, address: IpAddr) -> Option<EndpointFact<'a>> {
    let Source::Task(node, id) = source else { return None };
    let mut networks = view.intent.networks.values();
    let network = networks.find(|network| network.subnet_of(address).is_some())?;
    let mut endpoints = view.task_endpoints(*node, id).into_iter();
    endpoints.find(|endpoint| endpoint.row.vni == network.vni)
}

/// Judges a probe that `client` sends into its network from `from`. Returns `None` if the source may pass.
pub(crate) fn check_source(view: View<'_>, client: EndpointFact<'_>, from: IpAddr) -> Option<Detour> {
    if address_of(&client, from.is_ipv6()) == Some(from) {
        return None;
    }

    let id = client.id;
    let mut networks = view.intent.networks.values();
    let (detail, hint) = if networks.any(|network| network.subnet_of(from).is_some())
        || cluster::view::gateways::node_addresses(view.intent, view.facts).contains(&from)
    {
        (
            format!("{id} sends from {from}, another address of the cluster, which not even --gateway allows"),
            format!("netctl exec {id} -- ip route"),
        )
    } else if is_gateway(view.intent, client) {
        return None;
    } else {
        (
            format!("{id} sends from {from}, which is not its address; only a service with --gateway may do that"),
            marking_hint(client.row.service.as_ref()),
        )
    };
    Some(dropped(view, client, "foreign_source", detail, hint))
}

/// Finds the gateway behind `via`, an address in the network of `client`. `vip_of` is the service with that VIP.
pub(crate) fn resolve(view: View<'_>, client: EndpointFact<'_>, via: IpAddr, vip_of: Option<&Name>) -> Detour {
    let mut on_network = view.endpoints().filter(|endpoint| endpoint.row.vni == client.row.vni);
    let found = match vip_of {
        Some(_) => choose_for_vip(
            view.facts,
            on_network.filter(|endpoint| endpoint.row.service.as_ref() == vip_of && is_gateway(view.intent, *endpoint)),
        ),
        None => on_network.find(|endpoint| address_of(endpoint, via.is_ipv6()) == Some(via)),
    };

    let (reason, fault, hint) = match (found, vip_of) {
        (Some(endpoint), _) if is_gateway(view.intent, endpoint) => {
            return Detour::Gateway(Gateway {
                node: endpoint.node,
                id: endpoint.id.clone(),
                address: address_of(&endpoint, via.is_ipv6()).unwrap_or(via),
            });
        }
        (Some(endpoint), _) => (
            "not_a_gateway",
            format!("{} is no task of a service with --gateway", endpoint.id),
            marking_hint(endpoint.row.service.as_ref()),
        ),
        (None, Some(service)) if is_gateway_service(view.intent, vip_of) => (
            "no_gateway",
            format!("{service} has no ready task"),
            format!("netctl service ps {service}"),
        ),
        (None, Some(service)) => (
            "not_a_gateway",
            format!("{service} lacks --gateway"),
            marking_hint(vip_of),
        ),
        (None, None) => (
            "no_gateway",
            "no task has that address".to_owned(),
            "route via the VIP of a service with --gateway; if that was created anew, restart this client".to_owned(),
        ),
    };
    let detail = format!("{} routes the probe via {via}, but {fault}", client.id);
    dropped(view, client, reason, detail, hint)
}

fn dropped(view: View<'_>, client: EndpointFact<'_>, reason: &str, detail: String, hint: String) -> Detour {
    let node = view.hostname(client.node);
    Detour::Dropped(Box::new(failed(HopKind::Forward, &node, reason, detail, hint)))
}

fn marking_hint(service: Option<&Name>) -> String {
    match service {
        Some(service) => format!("netctl service update {service} --gateway"),
        None => "attach the endpoint as a backend of a service with --gateway".to_owned(),
    }
}
