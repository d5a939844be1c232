//! Explains how the destination address led to one endpoint: through the load balancer, or directly.
//!
//! This is the middle of a [`Walk`]. The candidates are the endpoints that the probe could have reached.
//! A step returns `Break` when the walk has ended, so `?` skips the remaining hops.

use std::ops::ControlFlow::{Break, Continue};

use model::{
    NodeId,
    api::{Hop, HopKind},
};

use super::{Next, Walk};
use crate::{
    hop::{cause_unknown, failed, passed, reason},
    plan::{Candidate, TargetService},
    source::Source,
    step::{Place, Report},
};

/// The most unusable backends that a hop lists.
const MAX_LISTED_BACKENDS: usize = 3;

impl<'a> Walk<'a> {
    /// Adds the hops of the service and of the backend that `node` chose, and returns that backend.
    pub(super) fn explain_balancing(&mut self, node: NodeId, service: &TargetService) -> Next<&'a Candidate> {
        self.explain_translation(node, service)?;
        let report = self.report(node);

        let entry = report.and_then(|report| report.backend.as_ref());
        let Some(backend) = self.find_backend(report) else {
            match report {
                Some(report) => self.explain_no_choice(node, service, report)?,
                None => self.add_unobserved(HopKind::Backend, node)?,
            }
            self.end_with_client_result(node)?;
            return Break(());
        };

        self.add_service_hop(node, service)?;
        let Candidate { id, address, .. } = backend;
        let evidence = match entry {
            Some(entry) if entry.value == address.ip() => entry.table.clone(),
            _ => format!("packet in {id}"),
        };
        self.add_hop(Hop {
            address: Some(*address),
            endpoint: Some(id.clone()),
            evidence: vec![evidence],
            ..passed(
                HopKind::Backend,
                self.hostname(node),
                self.describe_choice(node, service, backend),
            )
        })?;
        Continue(backend)
    }

    /// Finds the backend that the probe went to. A packet in a task is better evidence than the flow entry in
    /// `report`, which is the balancing node's.
    fn find_backend(&self, report: Option<&Report>) -> Option<&'a Candidate> {
        let candidates = &self.plan.candidates;
        if let Some(reached) = candidates
            .iter()
            .find(|candidate| self.find_arrival(candidate).is_some())
        {
            return Some(reached);
        }
        let entry = report?.backend.as_ref()?;
        candidates
            .iter()
            .find(|candidate| candidate.address.ip() == entry.value)
    }

    /// Says which backend the algorithm chose out of how many, and how many are in each preferred locality.
    fn describe_choice(&self, node: NodeId, service: &TargetService, backend: &Candidate) -> String {
        let usable = self
            .plan
            .candidates
            .iter()
            .filter(|candidate| self.exclusion_reason(node, candidate).is_none() && candidate.vni == backend.vni);
        let Candidate { id, address, .. } = backend;
        let mut detail = format!(
            "{} chose {id} on {}, {address}, of {} in use",
            service.traffic.lb,
            self.hostname(backend.node),
            usable.clone().count()
        );

        for (position, (locality, nodes)) in service.prefer.iter().enumerate() {
            let lead = if position == 0 { "; prefers" } else { ", then" };
            let availability = if nodes.is_empty() {
                format!("{} lacks the label", self.hostname(node))
            } else {
                let count = usable
                    .clone()
                    .filter(|candidate| nodes.contains(&candidate.node))
                    .count();
                format!("{count} there")
            };
            detail.push_str(&format!("{lead} {locality} ({availability})"));
        }
        detail
    }

    fn service_kind(&self) -> HopKind {
        if self.plan.network.is_some() {
            HopKind::Vip
        } else {
            HopKind::Port
        }
    }

    /// Adds the hop that names the service behind the VIP or the published port.
    fn add_service_hop(&mut self, node: NodeId, service: &TargetService) -> Next {
        let probe = self.observations.probe;
        let mut detail = match &self.plan.network {
            Some((network, _)) => format!("{} is the VIP of {} on {network}", probe.to.ip(), service.name),
            None => format!("{}/{} is published by {}", probe.to.port(), probe.proto, service.name),
        };
        if self.plan.is_proxy_port {
            detail.push_str(", where a route opens this port to the HTTPS proxy");
        }
        if let Some(listener) = self.find_listener(node, &Place::Host, probe.to.ip()) {
            detail.push_str(&format!(", which hides {}", listener.text));
        }
        self.add_hop(Hop {
            address: Some(probe.to),
            evidence: Vec::from_iter(self.report(node).and_then(|report| report.service.clone())),
            ..passed(self.service_kind(), self.hostname(node), detail)
        })
    }

    /// Explains why the probe reached no backend.
    fn explain_no_choice(&mut self, node: NodeId, service: &TargetService, report: &Report) -> Next {
        let name = self.hostname(node);
        let kind = self.service_kind();
        let to = self.observations.probe.to;

        if let Some(entry) = &report.backend {
            let detail = format!(
                "the kernel chose {}, which is no known task of {}",
                entry.value, service.name
            );
            return self.add_inferred_failure(
                node,
                failed(HopKind::Backend, name, "not_programmed", detail, "netctl status"),
            );
        }

        self.check_isolation(node, kind)?;
        if self.was_answered()
            && let Some(listener) = self.find_listener(node, &Place::Host, to.ip())
        {
            let detail = format!("{} answers instead of {}", listener.text, service.name);
            return self.add_hop(failed(kind, name, "port_taken", detail, "netctl doctor"));
        }

        if let Some(client) = self.disallowed_client(node, service, report) {
            let detail = format!("--allow-from of {} does not include {client}", service.name);
            let hint = format!("netctl service inspect {}", service.name);
            return self.add_inferred_failure(node, failed(kind, name, "not_allowed", detail, hint));
        }

        let is_excluded = |candidate| self.exclusion_reason(node, candidate).is_some();
        if self.plan.candidates.iter().all(is_excluded) {
            self.add_service_hop(node, service)?;
            return self.add_inferred_failure(node, self.no_backend_hop(node, service));
        }

        // With IPVS, the host must forward the probe into the network's sandbox before it is balanced.
        let is_sandbox_tapped = report.tapped.iter().any(|place| matches!(place, Place::Sandbox(_)));
        if is_sandbox_tapped && !self.has_entered_sandbox(node) {
            return self.add_not_forwarded(node);
        }

        let detail = format!("the kernel of {name} chose no backend of {} for {to}", service.name);
        if report.service.is_some() || is_sandbox_tapped {
            // The eBPF maps have the service, and of IPVS only the flows were read. So no entry is known to be missing.
            let detail = cause_unknown(&detail, "another program's filter takes the probe first");
            return self.add_inferred_failure(node, failed(kind, name, reason::UNKNOWN, detail, "netctl doctor"));
        }
        self.add_inferred_failure(node, failed(kind, name, "not_programmed", detail, "netctl doctor"))
    }

    /// Whether the probe was seen in a sandbox of `node`, the namespace in which IPVS balances one network.
    fn has_entered_sandbox(&self, node: NodeId) -> bool {
        self.find_request(node, |sighting| matches!(sighting.place, Place::Sandbox(_)))
            .is_some()
    }

    /// Returns the client's address if `--allow-from` excludes it. The list applies only to published ports, and not
    /// to the node's own host, or to its tasks on the service's networks.
    pub(super) fn disallowed_client(
        &self,
        node: NodeId,
        service: &TargetService,
        report: &Report,
    ) -> Option<std::net::IpAddr> {
        let allowed = &service.traffic.allow_from;
        if allowed.is_empty() || self.service_kind() != HopKind::Port {
            return None;
        }

        let client = report.requests.first()?.packet.from.ip();
        let is_from_other_network =
            self.plan.source.task().is_some() && !service.subnets.iter().any(|subnet| subnet.contains(&client));
        let is_exempt = self.plan.source.node() == Some(node) && !is_from_other_network;
        let is_allowed = is_exempt || allowed.iter().any(|subnet| subnet.contains(&client));
        if is_allowed { None } else { Some(client) }
    }

    /// Why `node` gives the endpoint no new connections.
    fn exclusion_reason(&self, node: NodeId, endpoint: &Candidate) -> Option<String> {
        self.find_impairment(endpoint)
            .or(endpoint.exclusion.as_ref())
            .cloned()
            .or_else(|| self.unreachable_reason(node, endpoint.node))
    }

    fn no_backend_hop(&self, node: NodeId, service: &TargetService) -> Hop {
        let exclusions = self
            .plan
            .candidates
            .iter()
            .filter_map(|candidate| Some(format!("{}: {}", candidate.id, self.exclusion_reason(node, candidate)?)));
        let mut why: Vec<String> = exclusions
            .take(MAX_LISTED_BACKENDS)
            .chain(service.problem.clone())
            .collect();
        if why.is_empty() {
            let cause = if self.observations.probe.to.is_ipv6() && self.service_kind() == HopKind::Vip {
                "no task has an IPv6 address"
            } else {
                "no task runs"
            };
            why.push(cause.to_owned());
        }

        let detail = format!("{} has no backend in use: {}", service.name, why.join("; "));
        failed(
            HopKind::Backend,
            self.hostname(node),
            "no_backend",
            detail,
            format!("netctl service ps {}", service.name),
        )
    }

    /// Fails if the destination is in a network that the client is not on.
    fn check_isolation(&mut self, node: NodeId, kind: HopKind) -> Next {
        let probe = self.observations.probe;
        let Some((network, subnets)) = &self.plan.network else {
            return Continue(());
        };
        let may_cross_networks = self.plan.entry_gateway.is_some() || self.plan.is_proxy_port;
        if may_cross_networks || subnets.iter().any(|subnet| subnet.contains(&probe.from.ip())) {
            return Continue(());
        }

        let client = match &self.plan.source {
            Source::Task(_, id) => id.as_str(),
            // With IPVS, a host has routes into the networks.
            _ if self.has_entered_sandbox(node) => return Continue(()),
            _ => "the host",
        };
        let detail = format!("{} is on the network {network}, and {client} is not", probe.to.ip());
        let hint = "use a published port, or a task on that network";
        self.add_inferred_failure(node, failed(kind, self.hostname(node), "isolated", detail, hint))
    }

    /// Returns the endpoint whose own address is the destination. Ends the walk if there is none, or if it is isolated
    /// from the client.
    pub(super) fn explain_direct_address(&mut self, node: NodeId) -> Next<&'a Candidate> {
        let Some(endpoint) = self.plan.candidates.first() else {
            let address = self.observations.probe.to.ip();
            let mut detail = match &self.plan.kept_for {
                Some(holder) => format!("{address} is kept for {holder}, but nothing runs with it"),
                None => format!("no task or service has the address {address}"),
            };
            if let Some((network, _)) = &self.plan.network
                && self.plan.source.task().is_some()
            {
                detail.push_str(&format!(
                    "; it belongs to the network {network}, so no machine outside gets the probe"
                ));
            }
            let hop = failed(
                HopKind::Backend,
                self.hostname(node),
                "no_endpoint",
                detail,
                "netctl task ls",
            );
            self.add_inferred_failure(node, hop)?;
            self.end_with_client_result(node)?;
            return Break(());
        };

        // A probe that reached the endpoint or the tunnel was evidently not stopped by isolation.
        let was_forwarded = self.find_arrival(endpoint).is_some()
            || self
                .find_request(node, |sighting| sighting.packet.outer.is_some())
                .is_some();
        if !was_forwarded {
            self.check_isolation(node, HopKind::Forward)?;
        }
        Continue(endpoint)
    }
}
