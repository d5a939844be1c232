//! From the last node to the listener, and the way of the answer.

use std::net::{IpAddr, SocketAddr};

use model::{
    NodeId, Proto,
    api::{
        Hop,
        HopKind::{Device, Reply, Socket, Tunnel},
    },
};

use super::{Crossing, Next, Walk, on_vxlan_device, seen_on};
use crate::{
    hop::{failed, passed, unknown},
    packet::Kind,
    plan::Candidate,
    step::{Listener, Place, Response, Sighting, Way},
};

impl<'a> Walk<'a> {
    /// The probe on an endpoint's own interface.
    pub(super) fn arrival(&self, at: &Candidate) -> Option<&'a Sighting> {
        let place = Place::Task(at.id.clone());
        self.request(at.node, |s| {
            s.place == place && !s.outgoing && s.packet.to.ip() == at.address.ip()
        })
    }

    pub(super) fn is_tapped(&self, node: NodeId, place: &Place) -> bool {
        self.report(node).is_some_and(|report| report.tapped.contains(place))
    }

    pub(super) fn listener(&self, node: NodeId, place: &Place, address: IpAddr) -> Option<&'a Listener> {
        let wildcard = |l: &Listener| l.address.is_unspecified() && (l.address.is_ipv6() || address.is_ipv4());
        self.report(node)?
            .listeners
            .iter()
            .find(|l| l.place == *place && (l.address == address || wildcard(l)))
    }

    pub(super) fn deliver(&mut self, backend: &Candidate) -> Next {
        let (node, id, way) = (backend.node, &backend.id, self.way(backend.node, backend));
        let Some(arrival) = self.arrival(backend) else {
            self.undelivered(backend)?;
            return self.unobserved_end(node);
        };
        let veth = match way.map(|way| &way.value) {
            Some(Way::Device { name, .. }) => Some(name.clone()),
            _ => None,
        };
        let (packet, through) = (arrival.packet, veth.as_deref().unwrap_or("the veth"));
        let detail = format!("{through} delivers {} > {} to {id}", packet.from, packet.to);
        let hop = Hop {
            address: Some(packet.to),
            device: veth,
            endpoint: Some(id.clone()),
            evidence: Vec::from_iter(way.map(|way| way.table.clone())),
            ..passed(Device, self.name(node), detail)
        };
        self.add(seen_on(arrival, hop))?;
        self.socket(node, &arrival.place, packet.to)
    }

    fn undelivered(&mut self, backend: &Candidate) -> Next {
        let (node, name, id) = (backend.node, self.name(backend.node), &backend.id);
        if !self.is_tapped(node, &Place::Task(id.clone())) {
            return self.gap(Device, node);
        }
        let (reason, detail) = match self.way(node, backend).map(|way| &way.value) {
            Some(Way::Device { name, up: false }) => ("device_down", format!("{name}, the veth of {id}, is down")),
            Some(Way::Device { name: veth, .. }) => {
                ("dropped", format!("{name} drops the probe at {veth}, the veth of {id}"))
            }
            _ => ("not_programmed", format!("the kernel of {name} has no way to {id}")),
        };
        self.missing(node, failed(Device, name, reason, detail, "netctl doctor"))
    }

    /// The destination is a program on a node's host.
    pub(super) fn host_port(&mut self, node: NodeId) -> Next {
        match self.report(node) {
            Some(_) => self.socket(node, &Place::Host, self.seen.probe.to),
            None => self.unobserved_end(node),
        }
    }

    fn socket(&mut self, node: NodeId, place: &Place, to: SocketAddr) -> Next {
        let (name, proto, port) = (self.name(node), self.seen.probe.proto, to.port());
        let (owner, hint) = match place {
            Place::Task(id) => (format!("in {id}"), format!("netctl task logs {id}")),
            _ => (format!("on {name}"), "netctl service ls".to_owned()),
        };
        let replied = self.answered()
            || self
                .reply(node, |s| {
                    s.place == *place && s.outgoing && s.packet.kind != Kind::Reset
                })
                .is_some();
        let Some(Listener { text, .. }) = self.listener(node, place, to.ip()) else {
            if replied {
                return self.add(self.way_back());
            }
            let other = self
                .report(node)
                .and_then(|r| r.listeners.iter().find(|l| l.place == *place));
            let detail = match other {
                Some(other) => format!("nothing listens on {to}/{proto} {owner}, only {}", other.text),
                None if *place == Place::Host => {
                    format!("no service publishes {port}/{proto}, and no program {owner} listens there")
                }
                None => format!("nothing listens on {port}/{proto} {owner}"),
            };
            return self.add(failed(Socket, name, "no_listener", detail, hint));
        };
        let rules = format!("check the firewall {owner}");
        if !replied && self.seen.response != Response::Silence {
            let detail =
                format!("{text} listens, but the probe is refused: a rule rejects it, or the socket takes only IPv6");
            return self.add(failed(Socket, name, "refused", detail, rules));
        }
        if !replied && proto == Proto::Tcp {
            let detail =
                format!("{text} listens but does not answer: a rule {owner} drops the probe, or the backlog is full");
            return self.add(failed(Socket, name, "no_answer", detail, rules));
        }
        self.add(Hop {
            evidence: vec!["socket table".to_owned()],
            ..passed(Socket, name, text)
        })?;
        self.add(match replied {
            true => self.way_back(),
            false => unknown(Reply, name, "the datagram arrived, and the program did not answer it"),
        })
    }

    /// Ends a walk that has lost sight of the probe at `node`. Only the client's result is left.
    pub(super) fn unobserved_end(&mut self, node: NodeId) -> Next {
        let (name, hint) = (self.name(node), "netctl doctor");
        self.add(match &self.seen.response {
            Response::Answer(_) => self.way_back(),
            Response::Refused => failed(Socket, name, "refused", "the connection is refused", hint),
            Response::Error(error) => failed(Reply, name, "no_answer", error, hint),
            Response::Silence if self.seen.probe.proto == Proto::Udp => unknown(Reply, name, "no answer"),
            Response::Silence => failed(Reply, name, "no_answer", "no answer", hint),
        })
    }

    /// The fate of an answer that the destination has sent.
    pub(super) fn way_back(&self) -> Hop {
        let client = self
            .plan
            .source
            .node()
            .or(self.plan.entry)
            .map_or("", |node| self.name(node));
        match self.seen.response {
            Response::Answer(Some(time)) => {
                passed(Reply, client, format!("answered in {:.2} ms", time.as_secs_f64() * 1e3))
            }
            Response::Answer(None) => passed(Reply, client, "the answer leaves for the client"),
            _ => self
                .crossing
                .and_then(|c| self.lost_in_tunnel(c))
                .unwrap_or_else(|| self.last_seen()),
        }
    }

    fn lost_in_tunnel(&self, Crossing { from, to }: Crossing) -> Option<Hop> {
        let replies = &self.report(from)?.replies;
        if replies.is_empty() && self.reply(to, super::tunnel::enters_wireguard).is_some() {
            return Some(self.lost_in_wireguard("the answer", to, from));
        }
        let Some(outer) = self
            .reply(to, |s| s.packet.outer.is_some())
            .and_then(|s| s.packet.outer)
        else {
            self.reply(to, on_vxlan_device).filter(|_| replies.is_empty())?;
            let port = self.request(to, |s| s.packet.outer.is_some())?.packet.outer?.to.port();
            let (near, far) = (self.name(from), self.name(to));
            let detail =
                format!("the answer does not leave {far}: its firewall drops {port}/udp, or it has no route to {near}");
            return Some(failed(Tunnel, far, "tunnel_closed", detail, "netctl doctor"));
        };
        if replies.is_empty() {
            let (near, far) = (self.name(from), self.name(to));
            let detail = format!(
                "the answer leaves {far} as VXLAN for {}/udp and never reaches {near}",
                outer.to
            );
            return Some(failed(Tunnel, near, "lost", detail, "netctl doctor"));
        }
        replies
            .iter()
            .all(|s| s.packet.outer.is_some())
            .then(|| self.closed(from, "the answer", outer))
    }

    fn last_seen(&self) -> Hop {
        let (source, client) = (&self.plan.source, self.plan.source.task().map(Place::Task));
        // The lower, the closer to the client.
        let distance = |s: &&Sighting| match &s.place {
            place if Some(place) == client.as_ref() && !s.outgoing => 0,
            Place::Task(_) => 4,
            Place::Host if s.outgoing => 1,
            _ => 3 - u8::from(s.outgoing),
        };
        let mut nodes = source
            .node()
            .into_iter()
            .chain(self.plan.entry)
            .chain(self.crossing.map(|c| c.to));
        let last = nodes.find_map(|node| {
            Some((
                self.name(node),
                &self.report(node)?.replies.iter().min_by_key(distance)?.device,
            ))
        });
        let (node, device) = last.map_or(("", "no device"), |(node, device)| (node, device));
        let detail =
            format!("the answer was last seen on {device} of {node}: a rule drops it there, or it came too late");
        failed(Reply, node, "reply_lost", detail, "netctl doctor")
    }
}
