//! From one node to another.

use model::{
    NodeId, Vni,
    api::{
        Hop,
        HopKind::{Node, Tunnel},
    },
};
use overlay::TunnelKind;

use super::{Crossing, Next, Walk, on_vxlan_device, seen_on};
use crate::{
    hop::{failed, passed},
    packet::Outer,
    plan::Candidate,
    step::{Entry, Place, Sighting, Way},
};

pub(super) fn enters_wireguard(sighting: &Sighting) -> bool {
    sighting.outgoing && TunnelKind::of_device(&sighting.device) == Some(TunnelKind::Encrypted)
}

impl<'a> Walk<'a> {
    pub(super) fn tunnel(&mut self, from: NodeId, backend: &Candidate) -> Next {
        let to = backend.node;
        self.crossing = Some(Crossing { from, to });
        if let Some(sent) = self.request(from, enters_wireguard) {
            return self.encrypted(from, to, sent);
        }
        let on_wire = |node, outgoing| self.request(node, |s| s.outgoing == outgoing && s.packet.outer.is_some());
        let (sent, arrived) = (on_wire(from, true), on_wire(to, false));
        // With IPsec, the wire shows no VXLAN.
        let through = arrived.or_else(|| self.request(to, |s| !s.outgoing && on_vxlan_device(s)));
        let outer = sent.or(arrived).and_then(|s| s.packet.outer);
        if outer.is_none() && through.is_none() {
            return self.unsent(from, backend);
        }
        let detail = match outer {
            Some(Outer { from, to, vni }) => format!("VXLAN {from} > {to}, VNI {vni}"),
            None => format!("VXLAN to {}", self.name(to)),
        };
        let way = self
            .way(from, backend)
            .filter(|way| outer.is_none_or(|o| way.value == Way::Tunnel(o.to.ip())));
        let hop = Hop {
            address: outer.map(|o| o.to),
            vni: outer.and_then(|o| Vni::try_from(o.vni).ok()),
            evidence: Vec::from_iter(way.map(|way| way.table.clone())),
            ..passed(Tunnel, self.name(from), detail)
        };
        self.add(sent.into_iter().fold(hop, |hop, s| seen_on(s, hop)))?;
        match (through, outer) {
            (Some(_), Some(outer)) if self.stops_before_device(backend) => {
                self.missing(to, self.closed(to, "the probe", outer))
            }
            (Some(s), _) => self.add(seen_on(
                s,
                passed(Node, self.name(to), format!("arrives on {}", s.device)),
            )),
            (None, Some(outer)) => self.lost(Tunnel, to, outer.to.ip(), &format!("VXLAN for {}/udp", outer.to)),
            (None, None) => self.gap(Node, to),
        }
    }

    /// The wire shows nothing of the probe, so the VXLAN devices at both ends tell.
    fn encrypted(&mut self, from: NodeId, to: NodeId, sent: &Sighting) -> Next {
        let detail = format!("VXLAN to {}, encrypted by {}", self.name(to), self.wireguard(from, to));
        self.add(seen_on(sent, passed(Tunnel, self.name(from), detail)))?;
        match self.request(to, |s| !s.outgoing && on_vxlan_device(s)) {
            Some(s) => self.add(seen_on(
                s,
                passed(Node, self.name(to), format!("arrives on {}", s.device)),
            )),
            None if self.report(to).is_none() => self.gap(Node, to),
            None => self.missing(to, self.lost_in_wireguard("the probe", from, to)),
        }
    }

    pub(super) fn lost_in_wireguard(&self, what: &str, from: NodeId, to: NodeId) -> Hop {
        let mut detail = format!(
            "{what} enters {} on {} and never reaches {}",
            self.wireguard(from, to),
            self.name(from),
            self.name(to)
        );
        detail.extend(self.withheld(from, to).map(|why| format!(": {why}")));
        failed(Tunnel, self.name(to), "lost", detail, "netctl doctor")
    }

    /// Set if `from` has found that its tunnel does not reach `to`.
    pub(super) fn withheld(&self, from: NodeId, to: NodeId) -> Option<String> {
        let view = self.report(from)?.encryption.as_ref()?;
        let peer = view.peer(to).filter(|peer| peer.withheld)?;
        let (from, to) = (self.name(from), self.name(to));
        Some(if view.behind_nat && peer.behind_nat {
            format!("{from} and {to} are both behind NAT")
        } else {
            format!("{to} does not answer the probes of {from}")
        })
    }

    fn wireguard(&self, from: NodeId, to: NodeId) -> String {
        let view = self.report(from).and_then(|report| report.encryption.as_ref());
        let session = view.and_then(|view| Some(format!(" ({}/udp, {})", view.port, view.peer(to)?.handshake())));
        format!("WireGuard{}", session.unwrap_or_default())
    }

    pub(super) fn way(&self, node: NodeId, backend: &Candidate) -> Option<&'a Entry<Way>> {
        self.report(node)?.ways.get(&backend.address.ip())
    }

    fn unsent(&mut self, node: NodeId, backend: &Candidate) -> Next {
        let (name, far) = (self.name(node), self.name(backend.node));
        let (reason, detail) = match self.way(node, backend).map(|way| &way.value) {
            _ if self.report(node).is_none() => return self.gap(Tunnel, node),
            Some(Way::Tunnel(vtep)) if self.seen.owners.get(vtep).is_some_and(|owners| owners.len() > 1) => {
                return self.lost(Tunnel, backend.node, *vtep, "VXLAN");
            }
            Some(Way::Tunnel(vtep)) => (
                "not_sent",
                format!(
                    "no VXLAN leaves for {far} at {vtep}: it has no route, answers no ARP or ND, or an output rule drops the packet"
                ),
            ),
            _ => (
                "not_programmed",
                format!(
                    "the kernel of {name} has no tunnel to {} on {far}",
                    backend.address.ip()
                ),
            ),
        };
        self.missing(node, failed(Tunnel, name, reason, detail, "netctl doctor"))
    }

    /// Whether the probe ended between the wire and the VXLAN device. The eBPF programs may bypass that device, so
    /// other causes must be ruled out.
    fn stops_before_device(&self, backend: &Candidate) -> bool {
        let ready = self
            .way(backend.node, backend)
            .is_some_and(|way| matches!(way.value, Way::Device { up: true, .. }));
        let tapped = self.is_tapped(backend.node, &Place::Task(backend.id.clone()));
        ready && tapped && self.arrival(backend).is_none() && self.request(backend.node, on_vxlan_device).is_none()
    }

    pub(super) fn closed(&self, node: NodeId, what: &str, outer: Outer) -> Hop {
        let (name, port) = (self.name(node), outer.to.port());
        let detail = format!(
            "{what} reaches {name} but does not leave the tunnel: its firewall drops {port}/udp, or its VXLAN device is down"
        );
        failed(Tunnel, name, "tunnel_closed", detail, "netctl doctor")
    }
}
