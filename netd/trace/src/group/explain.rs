//! Turns the nodes' reports about a datagram to a group into hops. Does no I/O.

use std::{collections::BTreeMap, net::IpAddr};

use model::{
    ApiError, NodeId,
    api::{Hop, HopKind, HopState},
    spec::PolicyMode,
};
use netd_gossip::facts::EndpointFact;
use netd_util::shell::Word;
use overlay::multicast::{COPIES_PER_SECOND, COPIES_PER_SECOND_FOR_NODE, PACKETS_PER_SECOND, is_dhcp_port};
use policy::{Party, Port, RuleSet, Verdict};

use crate::{
    hop::{cause_unknown, failed, passed, reason, unknown},
    packet::Probe,
    rules::mark_as_policy,
    source::{View, address_of},
    step::{Place, Report},
};

/// All that is known about one datagram.
pub(super) struct Delivery<'a> {
    pub(super) view: View<'a>,
    pub(super) probe: Probe,
    pub(super) sender: EndpointFact<'a>,
    /// The endpoints that were watched.
    pub(super) receivers: Vec<EndpointFact<'a>>,
    /// The number of all endpoints that must get a copy.
    pub(super) receiver_count: usize,
    pub(super) reports: BTreeMap<NodeId, Result<Report, ApiError>>,
}

impl Delivery<'_> {
    /// Returns a hop for the sender and for each receiver. Failures come last.
    pub(super) fn explain(&self) -> Vec<Hop> {
        let rules = RuleSet::new(self.view.intent);
        let host = self.view.hostname(self.sender.node);
        let mut hops = vec![passed(HopKind::Source, &host, self.describe_sending())];

        let has_arrived = self.receivers.iter().any(|receiver| self.has_arrived(receiver));
        if !has_arrived && let Some(refusal) = self.find_refusal(&rules, &host) {
            hops.push(refusal);
            return hops;
        }

        hops.extend(self.receivers.iter().map(|receiver| Hop {
            endpoint: Some(receiver.id.clone()),
            ..self.explain_copy(&rules, receiver)
        }));
        hops.sort_by_key(|hop| hop.state == HopState::Failed);

        let is_unheard = hops
            .iter()
            .all(|hop| hop.state == HopState::Ok && hop.kind != HopKind::Socket);
        if is_unheard && self.receivers.len() == self.receiver_count {
            let detail = format!("no other task of the network listens to {}", self.probe.to);
            let hint = "bind the port on all addresses, and join a multicast group on this network's interface";
            hops.push(failed(HopKind::Socket, &host, "no_member", detail, hint));
        } else if is_unheard {
            let detail = format!(
                "no watched task listens to {}, and the others are unknown",
                self.probe.to
            );
            hops.push(unknown(HopKind::Socket, &host, detail));
        }
        hops
    }

    fn describe_sending(&self) -> String {
        let Probe { from, to, .. } = self.probe;
        let mut detail = format!("{} sends from {from} to {to}/udp", self.sender.id);
        if let Some((name, _)) = self.view.intent.network_by_vni(self.sender.row.vni) {
            detail += &format!(", for all of the network {name}");
        }
        if self.receivers.len() < self.receiver_count {
            detail += &format!(
                "; the trace watches {} of its {} other endpoints",
                self.receivers.len(),
                self.receiver_count
            );
        }
        // One datagram may pass while most others do not.
        if let Some(dropped) = self.count_rate_drops() {
            detail += &format!("; its rate limit has meanwhile dropped {dropped} packets");
        }
        detail
    }

    fn count_rate_drops(&self) -> Option<&u64> {
        self.report_of(self.sender.node)?
            .rate_limited
            .get(&address_of(&self.sender, false)?)
    }

    fn report_of(&self, node: NodeId) -> Option<&Report> {
        self.reports.get(&node)?.as_ref().ok()
    }

    fn has_arrived(&self, receiver: &EndpointFact<'_>) -> bool {
        let place = Place::Task(receiver.id.clone());
        self.report_of(receiver.node)
            .is_some_and(|report| report.requests.iter().any(|sighting| sighting.place == place))
    }

    /// Finds the reason for which the sender's node has made no copies.
    fn find_refusal(&self, rules: &RuleSet<'_>, host: &str) -> Option<Hop> {
        let to = self.probe.to;
        if is_dhcp_port(to.port()) {
            let detail = format!("port {} belongs to DHCP, which no overlay network carries", to.port());
            return Some(failed(
                HopKind::Source,
                host,
                "not_carried",
                detail,
                "use another port, or a macvlan network",
            ));
        }

        let verdict = self.judge(rules, &Party::at(self.view.intent, to.ip(), None));
        if verdict.permit.is_none() && verdict.outward == PolicyMode::Enforce {
            return Some(describe_denial(HopKind::Source, host, "out", &verdict));
        }

        let dropped = self.count_rate_drops()?;
        let detail = format!(
            "no copy arrives, and {host} has meanwhile dropped {dropped} packets of this task, beyond its limit of {PACKETS_PER_SECOND} packets or {COPIES_PER_SECOND} copies a second"
        );
        Some(failed(
            HopKind::Source,
            host,
            "rate_limit",
            detail,
            "netctl flows --drops",
        ))
    }

    fn explain_copy(&self, rules: &RuleSet<'_>, receiver: &EndpointFact<'_>) -> Hop {
        let id = receiver.id;
        let host = self.view.hostname(receiver.node);
        let place = Place::Task(id.clone());
        let Some(report) = self
            .report_of(receiver.node)
            .filter(|report| report.tapped.contains(&place))
        else {
            return unknown(
                HopKind::Device,
                &host,
                format!("{host} does not report whether {id} gets a copy"),
            );
        };
        if !self.has_arrived(receiver) {
            let detail = match report.drops.get("drop_multicast_node_limit") {
                Some(dropped) => cause_unknown(
                    &format!("no copy arrives in {id}"),
                    &format!(
                        "it is among the {dropped} packets that {host} has just dropped beyond a node's limit of {COPIES_PER_SECOND_FOR_NODE} copies a second"
                    ),
                ),
                None => format!("no copy arrives in {id}, and this trace does not know why"),
            };
            let hint = format!("netctl trace {} {id}:{}/udp", self.sender.id, self.probe.to.port());
            return failed(HopKind::Device, &host, reason::LOST, detail, hint);
        }

        let group = self.probe.to.ip();
        let listener = report.listeners.iter().find(|listener| {
            // A socket on `::` takes IPv4 too.
            let is_wildcard = listener.address.is_unspecified() && (listener.address.is_ipv6() || group.is_ipv4());
            listener.place == place && (is_wildcard || listener.address == group)
        });
        let Some(listener) = listener else {
            return passed(
                HopKind::Device,
                &host,
                format!("{id} gets a copy, but has no socket for it"),
            );
        };
        if report.non_members.contains(&place) {
            let detail = format!("{id} gets a copy, but has not joined {group} on that interface");
            return passed(HopKind::Device, &host, detail);
        }

        // A tap sees a packet before the policy program does.
        let verdict = self.judge(rules, &self.party_of(receiver, group.is_ipv6()));
        if verdict.permit.is_none() && verdict.inward == PolicyMode::Enforce {
            return describe_denial(HopKind::Device, &host, "in", &verdict);
        }
        passed(
            HopKind::Socket,
            &host,
            format!("{id} gets a copy, for {}", listener.text),
        )
    }

    fn party_of(&self, endpoint: &EndpointFact<'_>, ipv6: bool) -> Party {
        address_of(endpoint, ipv6)
            .map(|address| Party::at(self.view.intent, address, endpoint.row.service.as_ref()))
            .unwrap_or_default()
    }

    fn judge(&self, rules: &RuleSet<'_>, server: &Party) -> Verdict {
        // Policy knows a link-local source by its endpoint's IPv4 address.
        let ipv6 = matches!(self.probe.from.ip(), IpAddr::V6(source) if !source.is_unicast_link_local());
        let port = Port::new(self.probe.proto, self.probe.to.port());
        rules.judge(&self.party_of(&self.sender, ipv6), server, port)
    }
}

/// `direction` is `in` or `out`.
fn describe_denial(kind: HopKind, host: &str, direction: &str, verdict: &Verdict) -> Hop {
    let needed = &verdict.needed;
    let detail = format!("policy-{direction} enforce: no rule allows {needed}");
    let hint = format!(
        "netctl policy allow {} {}",
        Word(&needed.from),
        Word(needed.to.with_ports(needed.ports))
    );
    mark_as_policy(failed(kind, host, &format!("policy_{direction}"), detail, hint))
}
