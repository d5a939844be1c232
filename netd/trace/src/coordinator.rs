//! Coordinates a trace: resolves both ends, has the nodes watch, sends the probe and collects the reports.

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

use crate::{
    destination::{self, Lookup},
    explain::{Crossing, Observations, explain},
    hop::failed,
    host_addresses, mtu,
    packet::{Filter, Probe},
    plan::Plan,
    source::{Source, View},
    step::{ANSWER_WAIT, MAX_WAIT, Nodes, Report, Response, Step, Watch},
};

const MIN_WAIT: Duration = Duration::from_millis(100);
/// Most addresses of the ingress node that a filter names.
const MAX_MASQUERADE: usize = 2;

/// Traces one connection. If the future is dropped, the nodes keep their taps for a minute.
pub async fn trace(agent: &Agent, nodes: &impl Nodes, request: &TraceRequest) -> Result<Trace, ApiError> {
    let intent = agent.intent();
    let facts = agent.facts();
    let view = View {
        me: agent.me,
        intent: &intent,
        facts: &facts,
    };
    let source = view.source(nodes, &request.from)?;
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
    hops.extend(lookup.find_holder(&mut found));
    if let Some(address) = found.address {
        destination::check(address, &source)?;
        let to = SocketAddr::new(address, lookup.port(address)?);
        let plan = coordinator.plan(source, to, found.node).await?;
        hops.extend(coordinator.follow(plan, to).await?);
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

struct Coordinator<'a, N> {
    view: View<'a>,
    nodes: &'a N,
    id: u64,
    proto: Proto,
    wait: Duration,
}

impl<'a, N: Nodes> Coordinator<'a, N> {
    fn new(view: View<'a>, nodes: &'a N, request: &TraceRequest, source: &Source) -> Result<Self, ApiError> {
        let usual = if matches!(source, Source::Client(_)) {
            MAX_WAIT
        } else {
            ANSWER_WAIT
        };
        let proto = request.proto.unwrap_or(Proto::Tcp);
        let wait = request.timeout_ms.map_or(usual, Duration::from_millis);
        let (message, hint) = if proto == Proto::Sctp {
            ("netd cannot trace sctp".to_owned(), "use tcp or udp")
        } else if request.port == Some(0) {
            ("cannot trace to port 0".to_owned(), "use a port from 1 to 65535")
        } else if !(MIN_WAIT..=MAX_WAIT).contains(&wait) {
            (
                format!("the timeout {wait:?} is not between {MIN_WAIT:?} and {MAX_WAIT:?}"),
                "--timeout 2s",
            )
        } else {
            return Ok(Coordinator {
                view,
                nodes,
                id: rand::random(),
                proto,
                wait,
            });
        };
        Err(ApiError::new(Code::Invalid, message, hint))
    }

    async fn plan(&self, mut source: Source, to: SocketAddr, named: Option<NodeId>) -> Result<Plan, ApiError> {
        let external = matches!(source, Source::Outside(_) | Source::Client(_));
        let owner = match named {
            Some(node) => Some(node),
            None => host_addresses::owner(self.view, self.nodes, &source, self.proto, to).await,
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

    /// A node whose host can play a client of `entry`.
    fn outside_client_node(&self, entry: Option<NodeId>) -> Result<NodeId, ApiError> {
        let View { me, intent, facts } = self.view;
        let able = |node: &NodeId| facts.health.get(node) == Some(&NodeHealth::Ready);
        let mut all = [me].into_iter().chain(intent.nodes.keys().copied().filter(able));
        all.find(|node| Some(*node) != entry).ok_or_else(|| {
            let hint = "give a client's address instead of outside, and connect from that client";
            ApiError::new(
                Code::Conflict,
                "a probe from outside needs a second node that is ready",
                hint,
            )
        })
    }

    async fn follow(&self, plan: Plan, to: SocketAddr) -> Result<Vec<Hop>, ApiError> {
        let actor = plan.source.node().or(plan.entry).unwrap_or(self.view.me);
        let name = self.view.name(actor);
        let proto = self.proto;
        let from: Result<SocketAddr, String> = match plan.source {
            Source::Client(address) => Ok((address, 0).into()),
            _ => {
                self.nodes
                    .ask(
                        actor,
                        Step::Bind {
                            task: plan.source.task(),
                            proto,
                            to,
                        },
                    )
                    .await?
            }
        };
        let probe = match from {
            Ok(from) => Probe {
                proto,
                from,
                to,
                tag: rand::random::<u32>().max(1),
            },
            Err(why) => return Ok(vec![no_route(&plan, &name, to, &why)]),
        };
        let watch = Step::Watch(self.watch(&plan, probe).await);
        let watching = self.nodes.ask_each(plan.nodes.keys().copied().collect(), watch).await;
        let sent = match watching.get(&actor) {
            Some(Err(e)) => Err(e.clone()),
            _ => self.send(actor, &plan.source, probe).await,
        };
        let probe = if let Ok(Some((real, _))) = sent { real } else { probe };
        // This closes the taps, so it comes before any return.
        let reports = self.collect(&plan, probe, watching).await;
        let Some((_, response)) = sent? else {
            let detail = format!(
                "no new connection from {} to {to}/{proto} arrived within {:?}",
                probe.from.ip(),
                self.wait
            );
            let hint = "connect while the trace waits; behind NAT, give the client's public address";
            return Ok(vec![failed(HopKind::Ingress, &name, "no_client", detail, hint)]);
        };
        Ok(self
            .explain_and_check(Observations {
                plan,
                probe,
                response,
                reports,
                owners: BTreeMap::new(),
            })
            .await)
    }

    async fn watch(&self, plan: &Plan, probe: Probe) -> Watch {
        let ipv6 = probe.to.is_ipv6();
        let mut filter = Filter {
            proto: self.proto,
            ipv6,
            tag: probe.tag,
            ports: vec![probe.from.port()],
            hosts: Vec::new(),
        };
        if let Source::Client(client) = plan.source {
            filter.ports = plan.ports(probe.to);
            filter.hosts = vec![client];
            if plan
                .service
                .as_ref()
                .is_some_and(|s| s.traffic.source_ip == SourceIp::Masquerade)
            {
                let own = host_addresses::of(self.nodes, Vec::from_iter(plan.entry))
                    .await
                    .into_iter()
                    .map(|(_, address)| address);
                filter
                    .hosts
                    .extend(own.filter(|a| a.is_ipv6() == ipv6).take(MAX_MASQUERADE));
            }
        }
        let direct = plan.candidates.iter().filter(|_| plan.service.is_none());
        let mut tasks: Vec<_> = direct.map(|c| (c.node, c.id.clone())).collect();
        tasks.extend(plan.source.node().zip(plan.source.task()));
        Watch {
            id: self.id,
            filter,
            vxlan_port: self.view.intent.settings.data_path_port,
            networks: plan.vnis.clone(),
            tasks,
            service: plan.service.as_ref().map(|s| s.name.clone()),
        }
    }

    /// Returns `None` if the awaited client did not come.
    async fn send(&self, actor: NodeId, source: &Source, probe: Probe) -> Result<Option<(Probe, Response)>, ApiError> {
        let id = self.id;
        let wait = self.wait;
        if let Source::Client(client) = *source {
            return self
                .nodes
                .ask(
                    actor,
                    Step::Expect {
                        id,
                        client,
                        to: probe.to,
                        wait,
                    },
                )
                .await;
        }
        let response = self
            .nodes
            .ask(
                actor,
                Step::Send {
                    id,
                    task: source.task(),
                    probe,
                    wait,
                },
            )
            .await?;
        Ok(Some((probe, response)))
    }

    async fn collect(
        &self,
        plan: &Plan,
        probe: Probe,
        watching: BTreeMap<NodeId, Result<(), ApiError>>,
    ) -> BTreeMap<NodeId, Result<Report, String>> {
        let step = Step::Report {
            id: self.id,
            probe,
            ports: plan.ports(probe.to),
            balancer: plan.entry.filter(|_| plan.service.is_some()),
        };
        let nodes = watching
            .iter()
            .filter(|(_, result)| result.is_ok())
            .map(|(node, _)| *node)
            .collect();
        let mut reports = self.nodes.ask_each(nodes, step).await;
        reports.extend(
            watching
                .into_iter()
                .filter_map(|(node, result)| Some((node, Err(result.err()?)))),
        );
        reports
            .into_iter()
            .map(|(node, result)| (node, result.map_err(|e| e.message)))
            .collect()
    }

    /// Explains the observations, and makes the further checks that the explanation calls for.
    async fn explain_and_check(&self, mut seen: Observations) -> Vec<Hop> {
        let (mut hops, crossing) = explain(&seen);
        match (hops.last().and_then(|hop| hop.reason.as_deref()), crossing) {
            (Some("lost" | "node_silent" | "not_sent"), _) => {
                seen.owners = host_addresses::owners(self.view, self.nodes).await;
                hops = explain(&seen).0;
            }
            (None, Some(Crossing { from, to })) if cluster::nat::is_between(self.view.intent, from, to) => {
                let tunnels = seen
                    .reports
                    .get(&from)
                    .and_then(|report| report.as_ref().ok()?.encryption.as_ref());
                let reached = tunnels.and_then(|view| view.peer(to)).is_some_and(|peer| peer.reached);
                hops.push(mtu::across_nat(&self.view.name(from), &self.view.name(to), reached));
            }
            (None, Some(Crossing { from, to })) => {
                let reachable = [from, to]
                    .iter()
                    .all(|node| seen.reports.get(node).is_some_and(Result::is_ok));
                let findings = if reachable {
                    self.nodes.examine_tunnel([from, to]).await
                } else {
                    Vec::new()
                };
                hops.push(mtu::hop(&self.view.name(from), &self.view.name(to), &findings));
            }
            _ => {}
        }
        crate::rules::explain(self.view, &seen, &mut hops);
        hops
    }
}

fn no_route(plan: &Plan, node: &str, to: SocketAddr, why: &str) -> Hop {
    let (reason, why) = if plan.internal {
        ("isolated", "all its networks are internal")
    } else {
        ("no_route", why)
    };
    failed(
        HopKind::Source,
        node,
        reason,
        format!("the client has no route to {}: {why}", to.ip()),
        "netctl network ls",
    )
}
