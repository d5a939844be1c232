//! From the destination address to one endpoint.

use std::ops::ControlFlow::{Break, Continue};

use model::{
    NodeId,
    api::{Hop, HopKind},
};

use super::{Next, Walk};
use crate::{
    hop::{failed, passed},
    plan::{Balanced, Candidate},
    source::Source,
    step::{Place, Report},
};

impl<'a> Walk<'a> {
    pub(super) fn balance(&mut self, node: NodeId, service: &Balanced) -> Next<&'a Candidate> {
        let (candidates, report) = (&self.plan.candidates, self.report(node));
        let entry = report.and_then(|r| r.backend.as_ref());
        let reached = candidates.iter().find(|c| self.arrival(c).is_some());
        let chosen = || entry.and_then(|e| candidates.iter().find(|c| c.address.ip() == e.value));
        let Some(backend) = reached.or_else(chosen) else {
            match report {
                Some(report) => self.unbalanced(node, service, report)?,
                None => self.gap(HopKind::Backend, node)?,
            }
            self.unobserved_end(node)?;
            return Break(());
        };
        self.service(node, service)?;
        let usable = candidates
            .iter()
            .filter(|c| self.out(node, c).is_none() && c.vni == backend.vni);
        let Candidate { id, address, .. } = backend;
        let mut detail = format!(
            "{} chose {id} on {}, {address}, of {} in use",
            service.traffic.lb,
            self.name(backend.node),
            usable.clone().count()
        );
        for (position, (locality, nodes)) in service.prefer.iter().enumerate() {
            let lead = if position == 0 { "; prefers" } else { ", then" };
            let there = if nodes.is_empty() {
                format!("{} lacks the label", self.name(node))
            } else {
                format!("{} there", usable.clone().filter(|c| nodes.contains(&c.node)).count())
            };
            detail.push_str(&format!("{lead} {locality} ({there})"));
        }
        let entry = entry.filter(|e| e.value == address.ip());
        self.add(Hop {
            address: Some(*address),
            endpoint: Some(id.clone()),
            evidence: vec![entry.map_or_else(|| format!("packet in {id}"), |e| e.table.clone())],
            ..passed(HopKind::Backend, self.name(node), detail)
        })?;
        Continue(backend)
    }

    fn service_kind(&self) -> HopKind {
        if self.plan.network.is_some() {
            HopKind::Vip
        } else {
            HopKind::Port
        }
    }

    fn service(&mut self, node: NodeId, service: &Balanced) -> Next {
        let probe = self.seen.probe;
        let mut detail = match &self.plan.network {
            Some((network, _)) => format!("{} is the VIP of {} on {network}", probe.to.ip(), service.name),
            None => format!("{}/{} is published by {}", probe.to.port(), probe.proto, service.name),
        };
        if let Some(listener) = self.listener(node, &Place::Host, probe.to.ip()) {
            detail.push_str(&format!(", which hides {}", listener.text));
        }
        self.add(Hop {
            address: Some(probe.to),
            evidence: Vec::from_iter(self.report(node).and_then(|r| r.service.clone())),
            ..passed(self.service_kind(), self.name(node), detail)
        })
    }

    /// Explains why the probe reached no backend.
    fn unbalanced(&mut self, node: NodeId, service: &Balanced, report: &Report) -> Next {
        let (name, kind, to) = (self.name(node), self.service_kind(), self.seen.probe.to);
        if let Some(entry) = &report.backend {
            let detail = format!(
                "the kernel chose {}, which is no known task of {}",
                entry.value, service.name
            );
            return self.missing(
                node,
                failed(HopKind::Backend, name, "not_programmed", detail, "netctl status"),
            );
        }
        self.isolation(node, kind)?;
        if let Some(listener) = self.listener(node, &Place::Host, to.ip()).filter(|_| self.answered()) {
            let detail = format!("{} answers instead of {}", listener.text, service.name);
            return self.add(failed(kind, name, "port_taken", detail, "netctl doctor"));
        }
        let (allowed, client) = (
            &service.traffic.allow_from,
            report.requests.first().map(|s| s.packet.from.ip()),
        );
        let checked = kind == HopKind::Port && self.plan.source.node() != Some(node) && !allowed.is_empty();
        if let Some(client) = client.filter(|client| checked && !allowed.iter().any(|net| net.contains(client))) {
            let detail = format!("--allow-from of {} does not include {client}", service.name);
            let hint = format!("netctl service inspect {}", service.name);
            return self.missing(node, failed(kind, name, "not_allowed", detail, hint));
        }
        if self.plan.candidates.iter().all(|c| self.out(node, c).is_some()) {
            self.service(node, service)?;
            return self.missing(node, self.no_backend(node, service));
        }
        let sandbox = |place: &Place| matches!(place, Place::Sandbox(_));
        if report.tapped.iter().any(sandbox) && self.request(node, |s| sandbox(&s.place)).is_none() {
            return self.not_forwarded(node);
        }
        let detail = format!("the kernel of {name} chose no backend of {} for {to}", service.name);
        self.missing(node, failed(kind, name, "not_programmed", detail, "netctl doctor"))
    }

    /// Why `node` gives the endpoint no new connections.
    fn out(&self, node: NodeId, endpoint: &Candidate) -> Option<String> {
        endpoint.out.clone().or_else(|| self.withheld(node, endpoint.node))
    }

    fn no_backend(&self, node: NodeId, service: &Balanced) -> Hop {
        let out = self
            .plan
            .candidates
            .iter()
            .filter_map(|c| Some(format!("{}: {}", c.id, self.out(node, c)?)));
        let mut why: Vec<String> = out.take(3).chain(service.problem.clone()).collect();
        if why.is_empty() {
            why.push(
                if self.seen.probe.to.is_ipv6() {
                    "no task has an IPv6 address"
                } else {
                    "no task runs"
                }
                .to_owned(),
            );
        }
        let detail = format!("{} has no backend in use: {}", service.name, why.join("; "));
        failed(
            HopKind::Backend,
            self.name(node),
            "no_backend",
            detail,
            format!("netctl service ps {}", service.name),
        )
    }

    /// Fails if the destination is in a network that the client is not on.
    fn isolation(&mut self, node: NodeId, kind: HopKind) -> Next {
        let probe = self.seen.probe;
        let Some((network, _)) = self
            .plan
            .network
            .as_ref()
            .filter(|(_, subnets)| !subnets.iter().any(|subnet| subnet.contains(&probe.from.ip())))
        else {
            return Continue(());
        };
        let client = match &self.plan.source {
            Source::Task(_, id) => id.as_str(),
            // With IPVS, a host has routes into the networks.
            _ if self.request(node, |s| matches!(s.place, Place::Sandbox(_))).is_some() => return Continue(()),
            _ => "the host",
        };
        let detail = format!("{} is on the network {network}, and {client} is not", probe.to.ip());
        let hint = "use a published port, or a task on that network";
        self.missing(node, failed(kind, self.name(node), "isolated", detail, hint))
    }

    /// The destination is an endpoint's own address.
    pub(super) fn direct(&mut self, node: NodeId) -> Next<&'a Candidate> {
        let Some(endpoint) = self.plan.candidates.first() else {
            let address = self.seen.probe.to.ip();
            let detail = match &self.plan.kept_for {
                Some(holder) => format!("{address} is kept for {holder}, but nothing runs with it"),
                None => format!("no task or service has the address {address}"),
            };
            self.missing(
                node,
                failed(
                    HopKind::Backend,
                    self.name(node),
                    "no_endpoint",
                    detail,
                    "netctl task ls",
                ),
            )?;
            self.unobserved_end(node)?;
            return Break(());
        };
        if self.arrival(endpoint).is_none() && self.request(node, |s| s.packet.outer.is_some()).is_none() {
            self.isolation(node, HopKind::Forward)?;
        }
        Continue(endpoint)
    }
}
