//! From the client to the node that it addresses, or to the outside.

use std::{net::IpAddr, ops::ControlFlow::Continue};

use model::{
    NodeId, Proto,
    api::{
        Hop,
        HopKind::{self, Forward, Ingress, Reply, Socket},
    },
};
use overlay::names::VETH_PREFIX;

use super::{Next, Walk, seen_on};
use crate::{
    hop::{failed, passed, unknown},
    packet::Probe,
    source::Source,
    step::{Place, Response, Sighting},
};

impl Walk<'_> {
    pub(super) fn source(&mut self) -> Next {
        let (source, Probe { from, to, proto, .. }) = (&self.plan.source, self.seen.probe);
        let client = match source {
            Source::Task(_, id) => id.as_str(),
            Source::Host(_) => "the host",
            Source::Outside(_) => "the host, as a client outside,",
            Source::Client(_) => "the client",
        };
        let name = source.node().map_or("", |node| self.name(node));
        let hop = Hop {
            address: Some(from),
            endpoint: source.task(),
            ..passed(HopKind::Source, name, format!("{client} sends {from} > {to}/{proto}"))
        };
        let Some(node) = source.node() else {
            return self.add(hop);
        };
        let place = source.task().map_or(Place::Host, Place::Task);
        match self.request(node, |s| s.place == place && s.outgoing) {
            Some(sighting) => self.add(seen_on(sighting, hop)),
            None if self.report(node).is_none() => self.gap(HopKind::Source, node),
            None => {
                let detail = format!(
                    "{client} cannot send to {to}: the next hop answers no ARP or ND, or an output rule drops the probe"
                );
                self.missing(node, failed(HopKind::Source, name, "not_sent", detail, "netctl doctor"))
            }
        }
    }

    /// A task's probe leaves its node.
    pub(super) fn egress(&mut self) -> Next {
        let Source::Task(node, ref id) = self.plan.source else {
            return Continue(());
        };
        let name = self.name(node);
        let leaves = |s: &Sighting| s.place == Place::Host && s.outgoing && !s.device.starts_with(VETH_PREFIX);
        match self.request(node, leaves) {
            Some(s) => self.add(seen_on(
                s,
                passed(Forward, name, format!("leaves by {} as {}", s.device, s.packet.from)),
            )),
            None if self.report(node).is_none() => self.gap(Forward, node),
            None if self.plan.internal => {
                let detail = format!("{id} is only on internal networks, which do not reach the outside");
                self.missing(node, failed(Forward, name, "isolated", detail, "netctl network ls"))
            }
            None => self.not_forwarded(node),
        }
    }

    pub(super) fn not_forwarded(&mut self, node: NodeId) -> Next {
        let (name, to) = (self.name(node), self.seen.probe.to.ip());
        let detail = format!(
            "{name} does not forward the probe: a FORWARD rule drops it, forwarding is off, or the next hop to {to} is missing"
        );
        self.missing(node, failed(Forward, name, "not_forwarded", detail, "netctl doctor"))
    }

    pub(super) fn ingress(&mut self) -> Next {
        let Some(node) = self.plan.entry else {
            return Continue(());
        };
        let (name, to) = (self.name(node), self.seen.probe.to);
        match self.request(node, |s| s.place == Place::Host && !s.outgoing) {
            Some(s) => self.add(seen_on(s, passed(Ingress, name, format!("arrives on {}", s.device)))),
            None => self.lost(Ingress, node, to.ip(), &format!("the probe for {to}")),
        }
    }

    /// `what` was sent to `address`, and its owner `node` has not reported it.
    pub(super) fn lost(&mut self, kind: HopKind, node: NodeId, address: IpAddr, what: &str) -> Next {
        let name = self.name(node);
        let returned = self.plan.nodes.keys().any(|n| self.reply(*n, |_| true).is_some());
        let inconclusive = returned || self.answered() || self.seen.probe.proto == Proto::Udp;
        let (reason, detail) = match self.seen.owners.get(&address).filter(|owners| owners.len() > 1) {
            Some(owners) => (
                "duplicate_address",
                format!(
                    "{what} misses {name}: {} share the address {address}",
                    owners.join(" and ")
                ),
            ),
            None if self.report(node).is_some() => (
                "lost",
                format!("{what} never reaches {name}: the network in between drops it, or another host has {address}"),
            ),
            None if inconclusive => return self.gap(kind, node),
            None => (
                "node_silent",
                format!("{what} gets no answer, and {}", self.why_silent(node)),
            ),
        };
        self.missing(node, failed(kind, name, reason, detail, "netctl doctor"))
    }

    /// The destination is outside the cluster.
    pub(super) fn foreign(&mut self) -> Next {
        let Probe { to, proto, .. } = self.seen.probe;
        let hint = "check that host and the firewalls on the way to it";
        let returned = self.plan.source.node().and_then(|node| self.reply(node, |_| true));
        self.add(match &self.seen.response {
            Response::Refused => failed(Socket, "", "refused", format!("{to} refuses the connection"), hint),
            _ if self.answered() || returned.is_some() => self.way_back(),
            Response::Error(error) => failed(Reply, "", "no_answer", format!("{to}: {error}"), hint),
            _ if proto == Proto::Udp => unknown(Reply, "", format!("{to} does not answer the datagram")),
            _ => failed(Reply, "", "no_answer", format!("{to} does not answer"), hint),
        })
    }
}
