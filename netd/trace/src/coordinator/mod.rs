//! Coordinates a trace: resolves both ends, has the nodes watch, sends the probe and collects the reports.
//!
//! This runs on the node that received the request. The probe is the first packet of the traced connection. Each node
//! that it may pass opens taps (packet sockets) before it is sent, and reports afterwards where they saw it.

mod behind_gateway;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use model::{
    ApiError, Code, NodeId, Proto,
    api::{Hop, HopKind, HopState, NodeHealth, Trace, TraceOutcome, TraceRequest},
    spec::SourceIp,
};
use netd_agent::Agent;
use overlay::names::{GATEWAY4, GATEWAY6};

use crate::{
    destination::{self, Lookup},
    explain::{Crossing, Observations, explain},
    group,
    hop::{failed, reason},
    host_addresses, mtu,
    next_hop::{self, Detour},
    packet::{Filter, Probe},
    plan::{Plan, vip_owner},
    source::{Source, View, address_of},
    step::{ANSWER_WAIT, MAX_WAIT, Nodes, Report, Response, Step, Watch},
    way_out::{self, Leg},
};

const MIN_WAIT: Duration = Duration::from_millis(100);
/// Most addresses of the ingress node that a filter names.
const MAX_MASQUERADE_ADDRESSES: usize = 2;

/// Traces one connection. If the future is dropped, the nodes keep their taps for a minute.
pub async fn trace(agent: &Agent, nodes: &impl Nodes, request: &TraceRequest) -> Result<Trace, ApiError> {
    let intent = agent.intent();
    let facts = agent.facts();
    let view = View {
        me: agent.me,
        intent: &intent,
        facts: &facts,
    };
    let source = view.resolve_source(nodes, &request.from)?;
    let coordinator = Coordinator::new(view, nodes, request, &source)?;

    let lookup = Lookup {
        view,
        nodes,
        source: &source,
        name: &request.to,
        port: request.port,
        proto: coordinator.proto,
        ipv6: request.ipv6 || matches!(source, Source::Client(IpAddr::V6(_))),
    };
    let mut found = lookup.address().await?;
    let mut hops = Vec::from_iter(found.hop.take());
    hops.extend(lookup.resolve_floating(&mut found));

    if let Some(address) = found.address.filter(|address| group::is_group(view, *address)) {
        hops.extend(group::trace(view, nodes, request, &source, address).await?);
    } else if let Some(address) = found.address {
        destination::ensure_traceable(address, &source)?;
        destination::refuse_closed_metadata(view.intent, address)?;
        let to = SocketAddr::new(address, lookup.port(address)?);
        if let Source::Client(client) = source
            && found.node.is_none()
            && cluster::view::overlay_containing(view.intent, address).is_some()
        {
            hops.extend(coordinator.trace_behind_gateway(client, to).await?);
        } else {
            let plan = coordinator.plan(source, to, found.node).await?;
            hops.extend(coordinator.run_probe(plan, to).await?);
        }
    }
    Ok(Trace {
        outcome: outcome(&hops),
        hops,
    })
}

fn outcome(hops: &[Hop]) -> TraceOutcome {
    if hops.iter().any(|hop| hop.state == HopState::Failed) {
        TraceOutcome::Failed
    } else if hops
        .iter()
        .any(|hop| (hop.kind, hop.state) == (HopKind::Reply, HopState::Ok))
    {
        TraceOutcome::Answered
    } else {
        TraceOutcome::Unanswered
    }
}

/// One trace in progress.
struct Coordinator<'a, N> {
    view: View<'a>,
    nodes: &'a N,
    /// Names the trace's session on each node.
    id: u64,
    proto: Proto,
    /// How long to wait for the answer, or for a real client.
    wait: Duration,
}

impl<'a, N: Nodes> Coordinator<'a, N> {
    /// Validates the request, and fills in its defaults.
    fn new(view: View<'a>, nodes: &'a N, request: &TraceRequest, source: &Source) -> Result<Self, ApiError> {
        let default_wait = if matches!(source, Source::Client(_)) {
            MAX_WAIT
        } else {
            ANSWER_WAIT
        };
        let proto = request.proto.unwrap_or(Proto::Tcp);
        let wait = request.timeout_ms.map_or(default_wait, Duration::from_millis);

        if proto == Proto::Sctp {
            return Err(ApiError::new(Code::Invalid, "netd cannot trace sctp", "use tcp or udp"));
        }
        if request.port == Some(0) {
            return Err(ApiError::new(
                Code::Invalid,
                "cannot trace to port 0",
                "use a port from 1 to 65535",
            ));
        }
        if !(MIN_WAIT..=MAX_WAIT).contains(&wait) {
            let message = format!("the timeout {wait:?} is not between {MIN_WAIT:?} and {MAX_WAIT:?}");
            return Err(ApiError::new(Code::Invalid, message, "--timeout 2s"));
        }

        Ok(Coordinator {
            view,
            nodes,
            id: rand::random(),
            proto,
            wait,
        })
    }

    /// Finds the node that has the address of `to`, unless that is known, and the nodes and tasks behind it.
    async fn plan(&self, mut source: Source, to: SocketAddr, known_owner: Option<NodeId>) -> Result<Plan, ApiError> {
        let external = matches!(source, Source::Outside(_) | Source::Client(_));
        let owner = match known_owner {
            Some(node) => Some(node),
            None => host_addresses::find_owner(self.view, self.nodes, &source, self.proto, to).await,
        };
        if external && owner.is_none() {
            let message = format!(
                "no node has the address {}, and a trace from outside starts at a node",
                to.ip()
            );
            return Err(ApiError::new(Code::Invalid, message, "netctl node ls"));
        }

        if let Source::Outside(node) = &mut source {
            *node = Some(self.outside_client_node(owner)?);
        }
        Ok(Plan::new(self.view, source, self.proto, to, owner))
    }

    /// Chooses a node other than `entry` whose host can stand in for an external client.
    fn outside_client_node(&self, entry: Option<NodeId>) -> Result<NodeId, ApiError> {
        let View { me, intent, facts } = self.view;
        let is_ready = |node: &NodeId| facts.health.get(node) == Some(&NodeHealth::Ready);
        let mut candidates = [me].into_iter().chain(intent.nodes.keys().copied().filter(is_ready));
        candidates.find(|node| Some(*node) != entry).ok_or_else(|| {
            let hint = "give a client's address instead of outside, and connect from that client";
            ApiError::new(
                Code::Conflict,
                "a probe from outside needs a second node that is ready",
                hint,
            )
        })
    }

    /// Opens the taps, sends or awaits the probe, and turns the reports into hops.
    async fn run_probe(&self, mut plan: Plan, to: SocketAddr) -> Result<Vec<Hop>, ApiError> {
        let sender = plan.source.node().or(plan.entry).unwrap_or(self.view.me);
        let name = self.view.hostname(sender);
        let proto = self.proto;
        let probe = match self.choose_source_address(sender, &plan.source, to).await? {
            Ok(from) => Probe {
                proto,
                from,
                to,
                tag: rand::random::<u32>().max(1),
            },
            Err(why) => return Ok(vec![no_route(&plan, &name, to, &why)]),
        };

        // A service's way out wins over its task's own routes.
        let legs = way_out::plan_legs(self.view, &plan.source, probe.from.ip(), to.ip());
        if legs.is_empty() {
            plan.detour = self.find_detour(&plan.source, probe).await;
        }
        plan.set_legs(self.view, legs);
        if let Some(node) = plan.gateway().map(|gateway| gateway.node) {
            plan.nodes.insert(node, self.view.hostname(node));
        }

        let watch = Step::Watch(self.watch_request(&plan, probe).await);
        let watching = self.nodes.ask_each(plan.nodes.keys().copied().collect(), watch).await;
        let sent = match watching.get(&sender) {
            Some(Err(e)) => Err(e.clone()),
            _ => self.send(sender, &plan.source, probe).await,
        };
        // The port and the tag of a real client are known only once it has connected.
        let probe = if let Ok(Some((actual, _))) = sent {
            actual
        } else {
            probe
        };

        // This closes the taps, so it comes before any return.
        let reports = self.collect_reports(&plan, probe, watching).await;
        let Some((_, response)) = sent? else {
            let detail = format!(
                "no new connection from {} to {to}/{proto} arrived within {:?}",
                probe.from.ip(),
                self.wait
            );
            let hint = "connect while the trace waits; behind NAT, give the client's public address; behind a gateway, use a VIP";
            return Ok(vec![failed(HopKind::Ingress, &name, "no_client", detail, hint)]);
        };

        let observations = Observations {
            plan,
            probe,
            response,
            reports,
            owners: BTreeMap::new(),
        };
        Ok(self.explain_and_check(observations).await)
    }

    /// Returns the probe's source address, or the inner error if the client has no route to `to`.
    ///
    /// A real client chooses its own port, for which 0 stands until it connects.
    async fn choose_source_address(
        &self,
        sender: NodeId,
        source: &Source,
        to: SocketAddr,
    ) -> Result<Result<SocketAddr, String>, ApiError> {
        if let Source::Client(address) = *source {
            return Ok(Ok(SocketAddr::new(address, 0)));
        }

        let step = Step::Bind {
            task: source.task(),
            proto: self.proto,
            to,
        };
        self.nodes.ask(sender, step).await
    }

    /// Finds out whether a task's routes give the probe a foreign source, or another task as its next hop.
    async fn find_detour(&self, source: &Source, probe: Probe) -> Option<Detour> {
        let view = self.view;
        let from = probe.from.ip();
        let to = probe.to.ip();
        // Within a network, nodes ignore the next hop.
        if let Some(client) = next_hop::endpoint_towards(view, source, to) {
            return next_hop::check_source(view, client, from);
        }

        let task = source.task()?;
        let via: Option<IpAddr> = self
            .nodes
            .ask(source.node()?, Step::NextHop { task, from, to })
            .await
            .ok()?;
        let via = via?;
        if via == GATEWAY4 || via == GATEWAY6 {
            return check_source_towards_node(view, source.node()?, from);
        }

        let client = next_hop::endpoint_towards(view, source, via)?;
        let vip_of = vip_owner(view.intent, via).map(|(name, _)| name);
        next_hop::check_source(view, client, from).or_else(|| Some(next_hop::resolve(view, client, via, vip_of)))
    }

    /// Describes which packets the nodes must capture, and in which namespaces.
    async fn watch_request(&self, plan: &Plan, probe: Probe) -> Watch {
        let ipv6 = probe.to.is_ipv6();
        let translated = plan.nat64 == crate::plan::Nat64::Translates;
        let mut filter = Filter {
            proto: self.proto,
            ipv6,
            translated,
            tag: probe.tag,
            ports: vec![probe.from.port()],
            hosts: Vec::new(),
        };
        if let Source::Client(client) = plan.source {
            // The client's port is not known yet, so match its address and the destination ports.
            filter.ports = plan.ports(probe.to);
            filter.hosts = vec![client];
            if let Some(service) = &plan.service
                && service.traffic.source_ip == SourceIp::Masquerade
            {
                // Beyond the entry node, the packets carry one of that node's addresses.
                let entry_addresses = host_addresses::query_addresses(self.nodes, Vec::from_iter(plan.entry)).await;
                let same_family = entry_addresses
                    .into_iter()
                    .map(|(_, address)| address)
                    .filter(|address| address.is_ipv6() == (ipv6 && !translated));
                filter.hosts.extend(same_family.take(MAX_MASQUERADE_ADDRESSES));
            }
        }

        // Each node finds the tasks of a service by itself.
        let mut tasks = Vec::new();
        if plan.service.is_none() {
            tasks.extend(
                plan.candidates
                    .iter()
                    .map(|candidate| (candidate.node, candidate.id.clone())),
            );
        }
        tasks.extend(plan.source.node().zip(plan.source.task()));
        let further_gateways = plan.legs.iter().skip(1).filter_map(Leg::gateway);
        let gateways = plan.gateway().into_iter().chain(further_gateways);
        tasks.extend(gateways.map(|gateway| (gateway.node, gateway.id.clone())));
        Watch {
            id: self.id,
            filter,
            vxlan_port: self.view.intent.settings.data_path_port,
            networks: plan.vnis.clone(),
            tasks,
            service: plan.service.as_ref().map(|service| service.name.clone()),
        }
    }

    /// Has `sender` send the probe, or wait for a real client's. Returns `None` if that client did not come.
    async fn send(&self, sender: NodeId, source: &Source, probe: Probe) -> Result<Option<(Probe, Response)>, ApiError> {
        let id = self.id;
        let wait = self.wait;
        if let Source::Client(client) = *source {
            let step = Step::Expect {
                id,
                client,
                to: probe.to,
                wait,
            };
            return self.nodes.ask(sender, step).await;
        }

        let step = Step::Send {
            id,
            task: source.task(),
            probe,
            wait,
        };
        let response = self.nodes.ask(sender, step).await?;
        Ok(Some((probe, response)))
    }

    /// Fetches the report of each node that has opened its taps. The others keep their error from `watching`.
    async fn collect_reports(
        &self,
        plan: &Plan,
        probe: Probe,
        watching: BTreeMap<NodeId, Result<(), ApiError>>,
    ) -> BTreeMap<NodeId, Result<Report, String>> {
        let step = Step::Report {
            id: self.id,
            probe,
            ports: plan.ports(probe.to),
            balancer: if plan.service.is_some() { plan.entry } else { None },
        };
        let nodes = watching
            .iter()
            .filter(|(_, result)| result.is_ok())
            .map(|(node, _)| *node)
            .collect();

        let mut reports = self.nodes.ask_each(nodes, step).await;
        for (node, result) in watching {
            if let Err(e) = result {
                reports.insert(node, Err(e));
            }
        }
        reports
            .into_iter()
            .map(|(node, result)| (node, result.map_err(|e| e.message)))
            .collect()
    }

    /// Explains the observations, and makes the further checks that the explanation calls for.
    async fn explain_and_check(&self, mut observations: Observations) -> Vec<Hop> {
        let (mut hops, crossing) = explain(&observations);
        let failure = hops.last().and_then(|hop| hop.reason.as_deref());
        match (failure, crossing) {
            (Some(reason::LOST | reason::NODE_SILENT | reason::NOT_SENT), _) => {
                // Two nodes with the same address would explain the loss.
                observations.owners = host_addresses::owners_by_address(self.view, self.nodes).await;
                hops = explain(&observations).0;
            }
            (None, Some(crossing)) => hops.push(self.check_mtu(&observations, crossing).await),
            _ => {}
        }
        crate::rules::add_policy_hops(self.view, &observations, &mut hops);
        hops
    }

    /// Checks whether packets of full size pass the tunnel that the small probe has passed.
    async fn check_mtu(&self, observations: &Observations, Crossing { from, to }: Crossing) -> Hop {
        let near = self.view.hostname(from);
        let far = self.view.hostname(to);
        let report_of = |node| observations.reports.get(&node).and_then(|report| report.as_ref().ok());

        if netd_gossip::nat::is_either_behind_nat(self.view.intent, from, to) {
            let peer = report_of(from).and_then(|report| report.encryption.as_ref()?.peer(to));
            return mtu::hop_across_nat(&near, &far, peer.is_some_and(|peer| peer.reached));
        }

        let findings = if report_of(from).is_some() && report_of(to).is_some() {
            self.nodes.examine_tunnel([from, to]).await
        } else {
            Vec::new()
        };
        mtu::hop_from_findings(&near, &far, &findings)
    }
}

/// Judges a probe that a task sends out through its `node`. Not even a gateway may use a foreign source there.
fn check_source_towards_node(view: View<'_>, node: NodeId, from: IpAddr) -> Option<Detour> {
    let mut endpoints = netd_gossip::facts::endpoints_of(view.facts, node);
    if endpoints.any(|endpoint| address_of(&endpoint, from.is_ipv6()) == Some(from)) {
        return None;
    }

    let detail = format!("the client sends from {from}, and only its own address may leave by its node");
    let hint = "in the task, change the source of that route, or masquerade these packets";
    let hop = failed(HopKind::Forward, &view.hostname(node), "foreign_source", detail, hint);
    Some(Detour::Dropped(Box::new(hop)))
}

/// The only hop of a trace whose client has no route to the destination.
fn no_route(plan: &Plan, node: &str, to: SocketAddr, why: &str) -> Hop {
    let (reason, why) = if plan.internal {
        ("isolated", "all its networks are internal")
    } else {
        ("no_route", why)
    };
    let hint = match plan.source.task() {
        Some(task) if !plan.internal => format!("check the networks of {task}, and the routes that it has set itself"),
        _ => "netctl network ls".to_owned(),
    };
    failed(
        HopKind::Source,
        node,
        reason,
        format!("the client has no route to {}: {why}", to.ip()),
        hint,
    )
}
