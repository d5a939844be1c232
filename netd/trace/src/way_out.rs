//! Works out from the cluster's state how the probe of a service with `--egress` should leave. Does no I/O.
//!
//! The way consists of *legs*. The first starts at the client. If a leg ends in a gateway, the next one starts there,
//! since a gateway may have a way out of its own.

use std::net::IpAddr;

use cluster::view::{
    egress::{egress_of, gateway_endpoint},
    ways_out,
};
use model::{
    Name, NodeId,
    api::{AddressFamily, Hop, HopKind, WayOutView},
};
use netd_gossip::facts::EndpointFact;

use crate::{
    hop::{failed, passed},
    next_hop::Gateway,
    source::{Source, View, address_of},
};

/// The most legs that a trace follows. The log refuses circles of gateways, so this only bounds the work.
const MAX_LEGS: usize = 8;

/// The part of the way that one service's option decides.
#[derive(Debug, Clone)]
pub(crate) struct Leg {
    /// The node of the task that sends or forwards the probe.
    pub from: NodeId,
    /// That task's address, which the probe has on this leg.
    pub source: IpAddr,
    /// The hop that names the way, or says why it is closed.
    pub choice: Hop,
    /// The service's egress address in the probe's family.
    pub address: Option<IpAddr>,
    pub end: LegEnd,
}

#[derive(Debug, Clone)]
pub(crate) enum LegEnd {
    /// The node that has the egress address.
    Holder(NodeId),
    Gateway(Gateway),
    Closed,
}

impl Leg {
    pub(crate) fn gateway(&self) -> Option<&Gateway> {
        match &self.end {
            LegEnd::Gateway(gateway) => Some(gateway),
            LegEnd::Holder(_) | LegEnd::Closed => None,
        }
    }

    /// The node to which the leg leads.
    pub(crate) fn node(&self) -> Option<NodeId> {
        match &self.end {
            LegEnd::Holder(node) => Some(*node),
            LegEnd::Gateway(gateway) => Some(gateway.node),
            LegEnd::Closed => None,
        }
    }
}

/// Lists the legs of a probe that `source` sends from the address `from`. There are none unless `--egress` applies.
pub(crate) fn plan_legs(view: View<'_>, source: &Source, from: IpAddr, to: IpAddr) -> Vec<Leg> {
    let Source::Task(node, id) = source else {
        return Vec::new();
    };
    let mut own_endpoints = view.task_endpoints(*node, id).into_iter();
    let mut sender = own_endpoints.find(|endpoint| address_of(endpoint, from.is_ipv6()) == Some(from));
    if !ways_out::is_outside(view.intent, view.facts, to) {
        return Vec::new();
    }

    let mut legs = Vec::new();
    while legs.len() < MAX_LEGS
        && let Some(leg) = sender.and_then(|sender| plan_leg(view, sender, to))
    {
        sender = leg.gateway().and_then(|gateway| outward_endpoint(view, gateway, to));
        legs.push(leg);
    }
    legs
}

/// Returns the failed lookup of an outside name, if the client's queries take a gateway that is closed.
pub(crate) fn blame_gateway_for_name(view: View<'_>, source: &Source, name: &str) -> Option<Hop> {
    let service = service_of(view, source)?;
    let way = ways_out::find(view.intent, view.facts, service, AddressFamily::Ipv4)?;
    let cause = way.closed.filter(|_| way.gateway.is_some())?;

    let detail = format!("{name} does not resolve, because the queries of {service} are refused: {cause}");
    let node = view.hostname(source.node()?);
    let hint = way.hint.unwrap_or_default();
    Some(failed(HopKind::Name, &node, "no_gateway", detail, hint))
}

/// Whether the client is a task whose `--egress` names a gateway.
pub(crate) fn leaves_through_gateway(view: View<'_>, source: &Source) -> bool {
    egress_of(view.intent, service_of(view, source)).is_some_and(|egress| egress.gateway().is_some())
}

fn service_of<'a>(view: View<'a>, source: &Source) -> Option<&'a Name> {
    let Source::Task(node, id) = source else { return None };
    view.task_endpoints(*node, id).first()?.row.service.as_ref()
}

/// Plans the leg that starts at `sender`. Returns `None` if its service has no `--egress`.
fn plan_leg(view: View<'_>, sender: EndpointFact<'_>, to: IpAddr) -> Option<Leg> {
    let service = sender.row.service.as_ref()?;
    let way = ways_out::find(view.intent, view.facts, service, AddressFamily::of(to))?;
    let node = view.hostname(sender.node);

    let (end, hop) = match find_end(view, sender, &way, to) {
        Ok((end, words)) => {
            let hop = Hop {
                evidence: vec!["the cluster's state".to_owned()],
                ..passed(HopKind::Forward, &node, format!("{service} leaves {words}"))
            };
            (end, hop)
        }
        Err(Closure { reason, cause, hint }) => {
            let detail = format!("the way out of {service} is closed: {cause}");
            (LegEnd::Closed, failed(HopKind::Forward, &node, reason, detail, hint))
        }
    };
    Some(Leg {
        from: sender.node,
        source: address_of(&sender, to.is_ipv6())?,
        choice: Hop { egress: true, ..hop },
        address: way.address,
        end,
    })
}

/// Why a leg is closed.
struct Closure {
    reason: &'static str,
    cause: String,
    hint: String,
}

/// Finds where the packets of `sender` go, and the words for that.
fn find_end(
    view: View<'_>,
    sender: EndpointFact<'_>,
    way: &WayOutView,
    to: IpAddr,
) -> Result<(LegEnd, String), Closure> {
    if let Some(cause) = way.closed.clone() {
        let reason = match way.gateway {
            Some(_) => "no_gateway",
            None if way.lacks_address() => "no_egress_address",
            None => "no_holder",
        };
        let hint = way.hint.clone().unwrap_or_default();
        return Err(Closure { reason, cause, hint });
    }

    // The nodes choose by the network on which the task sends, and its own routes may have changed that.
    let network = view.intent.network_by_vni(sender.row.vni);
    if let Some(name) = &way.gateway
        && let Some(chosen) = gateway_endpoint(view.intent, view.facts, name, sender.row.vni)
        && let Some(address) = address_of(&chosen, to.is_ipv6())
    {
        let words = format!("through the gateway {} on {}", chosen.id, view.hostname(chosen.node));
        let gateway = Gateway {
            node: chosen.node,
            id: chosen.id.clone(),
            address,
        };
        return Ok((LegEnd::Gateway(gateway), words));
    }
    if let Some((address, holder)) = way.address.zip(way.node)
        && network.is_some_and(|(_, network)| !network.internal)
    {
        let words = format!("from {address}, which {} has", view.hostname(holder));
        return Ok((LegEnd::Holder(holder), words));
    }

    let id = sender.id;
    let network = network.map_or("its network", |(name, _)| name.as_str());
    let (reason, fault) = match &way.gateway {
        Some(gateway) => ("no_gateway", format!("where its gateway {gateway} has no ready task")),
        None => ("isolated", "which is internal".to_owned()),
    };
    Err(Closure {
        reason,
        cause: format!("{id} sends the probe into {network}, {fault}"),
        hint: format!("netctl exec {id} -- ip route get {to}"),
    })
}

/// Finds the endpoint that has the default route of a gateway's task. Returns `None` if its service has no `--egress`.
fn outward_endpoint<'a>(view: View<'a>, gateway: &Gateway, to: IpAddr) -> Option<EndpointFact<'a>> {
    let mut on_node = view.endpoints().filter(|endpoint| endpoint.node == gateway.node);
    let inward = on_node.find(|endpoint| *endpoint.id == gateway.id)?;
    let name = inward.row.service.as_ref()?;
    let way = ways_out::find(view.intent, view.facts, name, AddressFamily::of(to))?;

    let leads_outside = |name: &&Name| {
        let network = view.intent.networks.get(*name);
        network.is_some_and(|network| !network.internal && (to.is_ipv4() || network.subnet6.is_some()))
    };
    let networks = &view.intent.services.get(name)?.spec.networks;
    let network = way.network.as_ref().or_else(|| networks.iter().find(leads_outside))?;
    let vni = view.intent.networks.get(network)?.vni;

    let is_same_task = |endpoint: &EndpointFact<'_>| {
        endpoint.node == inward.node
            && endpoint.row.service == inward.row.service
            && endpoint.row.slot == inward.row.slot
    };
    view.endpoints()
        .filter(is_same_task)
        .find(|endpoint| endpoint.row.vni == vni)
}
