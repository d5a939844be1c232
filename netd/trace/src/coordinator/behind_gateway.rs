//! Traces a real client behind a gateway, whose connection enters a network in a task instead of at a node.
//!
//! The trace waits in all gateways of the destination's network. The one that gets the client's packet then takes the
//! place of a client task.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use cluster::view::gateways::is_gateway;
use model::{
    ApiError, Code, EndpointId, NodeId,
    api::{Hop, HopKind},
};
use netd_gossip::facts;

use super::{Coordinator, MAX_MASQUERADE_ADDRESSES};
use crate::{
    explain::Observations,
    hop::{failed, reason},
    next_hop::{self, Detour, Gateway},
    packet::Probe,
    plan::{Plan, vip_owner},
    source::{Source, View, address_of},
    step::{Nodes, Place, Response, Step},
};

/// How long each of several nodes waits for the client, before the coordinator learns whether another one has seen it.
const ROUND: Duration = Duration::from_millis(500);

/// The gateway that has got the client's packet, that packet, and what became of it.
type Arrival<'g> = (&'g Gateway, Probe, Response);

impl<N: Nodes> Coordinator<'_, N> {
    /// Waits for the next connection of `client` to `to`, an address in a network, and explains it.
    pub(super) async fn trace_behind_gateway(&self, client: IpAddr, to: SocketAddr) -> Result<Vec<Hop>, ApiError> {
        let gateways = list_gateways(self.view, to.ip());
        let Some(first) = gateways.first() else {
            let message = format!(
                "{} is on a network that runs no gateway, so {client} cannot reach it",
                to.ip()
            );
            let hint = "name a node's published port, or give --gateway to the service that forwards for this client";
            return Err(ApiError::new(Code::Invalid, message, hint));
        };

        let awaited = Probe {
            proto: self.proto,
            from: SocketAddr::new(client, 0),
            to,
            tag: rand::random::<u32>().max(1),
        };
        let watching = self.watch_gateways(self.plan_from(first, to), &gateways, awaited).await;
        let arrival = self.await_arrival(&gateways, &watching, awaited).await;
        let (gateway, probe) = match &arrival {
            Ok(Some((gateway, probe, _))) => (*gateway, *probe),
            _ => (first, awaited),
        };

        // This closes the taps, so it comes before any return.
        let plan = self.plan_from(gateway, to);
        let reports = self.collect_reports(&plan, probe, watching).await;
        let Some((_, _, response)) = arrival? else {
            let detail = format!(
                "no new connection from {client} to {to}/{} arrived in a gateway within {:?}",
                self.proto, self.wait
            );
            let hint = "connect while the trace waits, and route the network's subnet to a service with --gateway";
            let node = self.view.hostname(gateway.node);
            return Ok(vec![failed(HopKind::Ingress, &node, "no_client", detail, hint)]);
        };

        let observations = Observations {
            plan,
            probe,
            response,
            reports,
            owners: BTreeMap::new(),
        };
        Ok(self.explain_forwarded(observations, gateway).await)
    }

    fn plan_from(&self, gateway: &Gateway, to: SocketAddr) -> Plan {
        let source = Source::Task(gateway.node, gateway.id.clone());
        Plan {
            entry_gateway: Some(gateway.clone()),
            ..Plan::new(self.view, source, self.proto, to, None)
        }
    }

    /// Opens the taps of `plan`, and those in the other gateways.
    async fn watch_gateways(
        &self,
        plan: Plan,
        gateways: &[Gateway],
        awaited: Probe,
    ) -> BTreeMap<NodeId, Result<(), ApiError>> {
        let mut watch = self.watch_request(&plan, awaited).await;
        watch
            .tasks
            .extend(gateways.iter().map(|gateway| (gateway.node, gateway.id.clone())));
        watch.tasks.sort();
        watch.tasks.dedup();

        // A gateway may masquerade the client. With too many of them, the filter matches any host.
        watch.filter.ports = plan.ports(awaited.to);
        if gateways.len() <= MAX_MASQUERADE_ADDRESSES {
            watch.filter.hosts = gateways
                .iter()
                .map(|gateway| gateway.address)
                .chain([awaited.from.ip()])
                .collect();
        }

        let mut nodes = BTreeSet::from_iter(plan.nodes.into_keys());
        nodes.extend(gateways.iter().map(|gateway| gateway.node));
        self.nodes
            .ask_each(nodes.into_iter().collect(), Step::Watch(watch))
            .await
    }

    /// Returns `None` if the client does not come. Fails instead if it may have come to a node that could not watch.
    async fn await_arrival<'g>(
        &self,
        gateways: &'g [Gateway],
        watching: &BTreeMap<NodeId, Result<(), ApiError>>,
        awaited: Probe,
    ) -> Result<Option<Arrival<'g>>, ApiError> {
        let mut nodes = Vec::new();
        let mut error = None;
        for node in BTreeSet::from_iter(gateways.iter().map(|gateway| gateway.node)) {
            match watching.get(&node) {
                Some(Err(e)) => error = Some(e.clone()),
                _ => nodes.push(node),
            }
        }

        let deadline = Instant::now() + self.wait;
        let mut resumes = false;
        while !nodes.is_empty()
            && let Some(left) = deadline.checked_duration_since(Instant::now())
        {
            let step = Step::ExpectInGateway {
                id: self.id,
                gateways: gateways
                    .iter()
                    .map(|gateway| (gateway.node, gateway.id.clone()))
                    .collect(),
                client: awaited.from.ip(),
                to: awaited.to,
                wait: if nodes.len() > 1 { left.min(ROUND) } else { left },
                resumes,
            };
            resumes = true;

            let answers = self
                .nodes
                .ask_each::<Option<(EndpointId, Probe, Response)>>(std::mem::take(&mut nodes), step)
                .await;
            for (node, answer) in answers {
                match answer {
                    Ok(Some((id, probe, response))) => {
                        let gateway = gateways.iter().find(|gateway| gateway.node == node && gateway.id == id);
                        return Ok(gateway.map(|gateway| (gateway, probe, response)));
                    }
                    Ok(None) => nodes.push(node),
                    Err(e) => error = Some(e),
                }
            }
        }
        error.map_or(Ok(None), Err)
    }

    /// Explains the observations, with the two faults that only forwarded packets meet: a forbidden source, and a task
    /// without a route back.
    async fn explain_forwarded(&self, mut observations: Observations, gateway: &Gateway) -> Vec<Hop> {
        let sent_from = find_forwarded_source(&observations, gateway);
        if let Some(from) = sent_from
            && let Some(endpoint) = next_hop::endpoint_towards(self.view, &observations.plan.source, gateway.address)
        {
            observations.plan.detour = next_hop::check_source(self.view, endpoint, from);
        }

        let mut wrong_route = None;
        if observations.response == Response::Silence && sent_from == Some(observations.probe.from.ip()) {
            wrong_route = self.check_way_back(&observations, gateway).await;
        }

        let mut hops = self.explain_and_check(observations).await;
        if let Some(cause) = wrong_route
            && let Some(last) = hops
                .last_mut()
                .filter(|hop| hop.reason.as_deref() == Some(reason::REPLY_LOST))
        {
            *last = cause;
        }
        hops
    }

    /// Returns a failure if the destination does not route its answer via `gateway`. A VIP's answers need no route.
    async fn check_way_back(&self, observations: &Observations, gateway: &Gateway) -> Option<Hop> {
        let Observations { plan, probe, .. } = observations;
        let task = plan.candidates.first().filter(|_| plan.service.is_none())?;
        let client = probe.from.ip();
        let step = Step::NextHop {
            task: task.id.clone(),
            from: probe.to.ip(),
            to: client,
        };
        let via = self.nodes.ask::<Option<IpAddr>>(task.node, step).await.ok()??;

        let vip_of = vip_owner(self.view.intent, via).map(|(name, _)| name);
        if let Some(endpoint) = next_hop::endpoint_towards(self.view, &Source::Task(task.node, task.id.clone()), via)
            && let Detour::Gateway(next) = next_hop::resolve(self.view, endpoint, via, vip_of)
            && next.address == gateway.address
        {
            return None;
        }

        let detail = format!(
            "{} routes the answer for {client} via {via}, not via the gateway {}",
            task.id, gateway.id
        );
        let hint = format!(
            "in {}, add a route to {client} via the gateway, or let the client use a VIP",
            task.id
        );
        Some(failed(
            HopKind::Reply,
            &self.view.hostname(task.node),
            reason::TASK_ROUTE,
            detail,
            hint,
        ))
    }
}

/// The gateways of the network that contains `address`.
fn list_gateways(view: View<'_>, address: IpAddr) -> Vec<Gateway> {
    let mut networks = view.intent.networks.values();
    let vni = networks
        .find(|network| network.subnet_of(address).is_some())
        .map(|network| network.vni);
    view.endpoints()
        .filter(|endpoint| Some(endpoint.row.vni) == vni && is_gateway(view.intent, *endpoint))
        .filter(|endpoint| facts::is_forwarding(view.facts, endpoint.node))
        .filter_map(|endpoint| {
            Some(Gateway {
                node: endpoint.node,
                id: endpoint.id.clone(),
                address: address_of(&endpoint, address.is_ipv6())?,
            })
        })
        .collect()
}

/// The source with which the probe has left `gateway`.
fn find_forwarded_source(observations: &Observations, gateway: &Gateway) -> Option<IpAddr> {
    let report = observations.reports.get(&gateway.node)?.as_ref().ok()?;
    let place = Place::Task(gateway.id.clone());
    let departure = report
        .requests
        .iter()
        .find(|sighting| sighting.place == place && sighting.outgoing)?;
    Some(departure.packet.from.ip())
}
