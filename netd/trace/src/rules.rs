//! Adds the verdicts of network policy to the hops of a trace. Does no I/O.
//!
//! Policy is checked twice: when the probe leaves the client (outward), and when it enters the server (inward). The
//! verdicts are computed from the cluster's rules, and are not read from the kernel.

use std::net::IpAddr;

use cluster::view::{port_hosts::find_port_hosts, service_at, trusted_addresses::trusted_node_addresses};
use model::{
    NodeId, Proto,
    api::{Hop, HopKind, HopState},
    spec::PolicyMode,
};
use netd_gossip::{facts::node_row, outage};
use netd_util::shell::Word;
use policy::{Party, Port, RuleSet, Verdict, frozen};

use crate::{
    explain::Observations,
    hop::{failed, passed, reason},
    source::{Source, View, address_of},
    step::{Place, Response, Sighting},
};

/// Which policy check a hop describes.
#[derive(Clone, Copy)]
enum Direction {
    Outward,
    /// The outward check of a gateway, for a client behind it or one that it masquerades.
    Forwarded,
    /// The server's inward mode, which the client's guard applies to a published port.
    Call,
    Inward,
}

/// Inserts a hop for each policy check. A denial replaces the later hops of a probe that got no answer.
pub(crate) fn add_policy_hops(view: View<'_>, observations: &Observations, hops: &mut Vec<Hop>) {
    blame_frozen_guard(view, observations, hops);
    if !policy::modes::are_used(view.intent) {
        return;
    }

    let of_nodes = trusted_node_addresses(view.intent, view.facts, observations.plan.source.node());
    let rules = RuleSet::new(view.intent).with_node_addresses(of_nodes);
    let has_failed = !matches!(observations.response, Response::Answer(_));
    // The outward check comes first in the kernel. Its hop is inserted later, and so ends up before this one.
    if let Some(verdict) = judge_call(view, observations) {
        insert_verdict(hops, Direction::Call, &verdict, has_failed);
    }
    if let Some(verdict) = judge_outward(view, observations, &rules) {
        let direction = if observations.plan.entry_gateway.is_some() {
            Direction::Forwarded
        } else {
            Direction::Outward
        };
        insert_verdict(hops, direction, &verdict, has_failed);
    }
    if let Some(verdict) = judge_inward(view, observations, &rules) {
        insert_verdict(hops, Direction::Inward, &verdict, has_failed);
    }
    if let Some(verdict) = judge_masqueraded(view, observations, &rules) {
        insert_verdict(hops, Direction::Forwarded, &verdict, has_failed);
    }
}

/// Returns the failed lookup of `name`, if policy lets the client reach nothing outside. netd forwards no query then.
pub(crate) fn blame_policy_for_name(view: View<'_>, source: &Source, name: &str) -> Option<Hop> {
    let Source::Task(node, task) = source else { return None };
    let endpoints = view.task_endpoints(*node, task);
    let addresses = endpoints.iter().filter_map(|endpoint| address_of(endpoint, false));
    let parties = Vec::from_iter(addresses.map(|address| party_at(view, address)));

    let rules = RuleSet::new(view.intent);
    let outside = Party::default();
    let verdict = rules.judge(parties.first()?, &outside, Port::new(Proto::Udp, 53));
    if verdict.outward != PolicyMode::Enforce || parties.iter().any(|party| rules.leads_outside(party)) {
        return None;
    }

    let client = &verdict.needed.from;
    let detail = format!(
        "{name} has no record in the cluster, and policy-out lets {client} ask no outside resolver, \
         since none of its rules leads outside"
    );
    let hint = format!("netctl policy allow {} ADDRESS:PORT", Word(&client));
    Some(failed(HopKind::Name, &view.hostname(*node), "policy_out", detail, hint))
}

/// Identifies who has `address`, in the terms of policy rules.
fn party_at(view: View<'_>, address: IpAddr) -> Party {
    Party::at(view.intent, address, service_at(view.intent, view.facts, address))
}

/// Judges the probe as the client sent it. Returns `None` if a task addresses the VIP of its own service.
fn judge_outward(view: View<'_>, observations: &Observations, rules: &RuleSet) -> Option<Verdict> {
    let Observations { plan, probe, .. } = observations;
    // A gateway's guard takes what it forwards for the gateway's own connection.
    let gateway = plan.entry_gateway.as_ref();
    let client = party_at(view, gateway.map_or(probe.from.ip(), |gateway| gateway.address));
    let server = rules.identify_server(party_at(view, probe.to.ip()));
    let is_vip = plan.network.is_some() && plan.service.is_some();
    if is_vip && client.service == server.service {
        return None;
    }

    let usable = plan.candidates.iter().find(|backend| backend.exclusion.is_none());
    let port = match usable.or(plan.candidates.first()) {
        Some(backend) if is_vip => backend.address.port(),
        _ => probe.to.port(),
    };
    Some(rules.judge(&client, &server, Port::new(probe.proto, port)))
}

/// Judges a task's probe to a published port at an address of a node, if the task's guard does so.
fn judge_call(view: View<'_>, observations: &Observations) -> Option<Verdict> {
    let Observations { plan, probe, .. } = observations;
    let Source::Task(node, task) = &plan.source else {
        return None;
    };
    if plan.network.is_some() {
        return None;
    }

    let mut hosts = find_port_hosts(view.intent, view.facts);
    // The task's own node may have the address by a route, which no row lists.
    if plan.entry == Some(*node) && plan.service.is_some() {
        hosts.add(*node, [probe.to.ip().into()]);
    }

    let endpoints = view.task_endpoints(*node, task);
    let addresses = endpoints.iter().filter_map(|endpoint| address_of(endpoint, false));
    let sides = Vec::from_iter(addresses.map(|address| party_at(view, address)));
    let rules = RuleSet::new(view.intent).with_port_hosts(hosts);
    rules.judge_call_at(&sides, probe.to.ip(), Port::new(probe.proto, probe.to.port()))
}

/// Judges the probe as the client's gateway has masqueraded it into a network, where it is the gateway's own
/// connection. Returns `None` if it left another way, such as by a VPN's tunnel, which has no guard.
fn judge_masqueraded(view: View<'_>, observations: &Observations, rules: &RuleSet) -> Option<Verdict> {
    let probe = &observations.probe;
    let gateway = observations.plan.gateway()?;
    let place = Place::Task(gateway.id.clone());
    let report = observations.reports.get(&gateway.node)?.as_ref().ok()?;
    let mut requests = report.requests.iter();
    let packet = requests
        .find(|sighting| sighting.place == place && sighting.outgoing)?
        .packet;

    let client = party_at(view, packet.from.ip());
    if packet.from.ip() == probe.from.ip() || client.network.is_none() {
        return None;
    }
    let server = rules.identify_server(party_at(view, packet.to.ip()));
    Some(rules.judge(&client, &server, Port::new(probe.proto, packet.to.port())))
}

/// Judges the probe as it arrived in a task. Returns `None` if it reached none, or came from that task or its host.
fn judge_inward(view: View<'_>, observations: &Observations, rules: &RuleSet) -> Option<Verdict> {
    // No guard is on the side of a gateway at which its clients arrive.
    let is_at_entry = |node: NodeId, sighting: &Sighting| {
        observations.plan.entry_gateway.as_ref().is_some_and(|gateway| {
            gateway.node == node
                && sighting.place == Place::Task(gateway.id.clone())
                && sighting.packet.to == observations.probe.to
        })
    };

    // A way out may pass several gateways. Only the first one's verdict is given.
    let gateway = observations.plan.gateway();
    let is_judged = |place: &Place| match (place, gateway) {
        (Place::Task(id), Some(gateway)) => *id == gateway.id,
        (Place::Task(_), None) => true,
        _ => false,
    };

    // A tap sees a packet before the policy program does, so a denied probe is reported too.
    let (node, packet) = observations.reports.iter().find_map(|(node, report)| {
        let mut requests = report
            .as_ref()
            .ok()?
            .requests
            .iter()
            .filter(|sighting| !is_at_entry(*node, sighting));
        let arrival = requests.find(|sighting| is_judged(&sighting.place) && !sighting.outgoing)?;
        Some((*node, arrival.packet))
    })?;

    let is_own_host = node_row(view.facts, node).is_some_and(|row| row.datapath_addr == packet.from.ip())
        || observations.plan.source == Source::Host(node);
    if is_own_host || packet.to.ip() == observations.probe.from.ip() {
        return None;
    }

    let client = party_at(view, packet.from.ip());
    // A gateway's guard takes what it forwards for a connection to the gateway itself.
    let server = party_at(view, gateway.map_or(packet.to.ip(), |gateway| gateway.address));
    Some(rules.judge(&client, &server, Port::new(observations.probe.proto, packet.to.port())))
}

/// Replaces a final `node_silent` hop if that node still enforces outdated policy on the server.
///
/// While netd is down on a node, the policy program on its tasks (their guard) keeps its last rules. Such a node
/// reports nothing, so a probe that the guard drops would look like one that the tunnel has lost.
fn blame_frozen_guard(view: View<'_>, observations: &Observations, hops: &mut [Hop]) {
    let Some(last) = hops
        .last_mut()
        .filter(|hop| hop.reason.as_deref() == Some(reason::NODE_SILENT))
    else {
        return;
    };

    let candidates = observations.plan.candidates.iter();
    let servers = Vec::from_iter(candidates.map(|backend| (backend.node, party_at(view, backend.address.ip()))));
    let guards = frozen::find_guards(view.intent, outage::frozen_endpoints(view.facts));
    let Some(guard) = guards.iter().find(|guard| {
        guard.host == last.node
            && servers
                .iter()
                .any(|(node, server)| *node == guard.node && guard.belongs_to(server))
    }) else {
        return;
    };

    let detail = format!("the probe gets no answer; {}", guard.describe());
    *last = mark_as_policy(failed(
        HopKind::Device,
        &guard.host,
        "policy_frozen",
        detail,
        guard.outage.remedy(),
    ));
}

/// Marks a hop as a verdict of policy.
pub(crate) fn mark_as_policy(hop: Hop) -> Hop {
    Hop {
        evidence: vec!["rules of policy".to_owned()],
        policy: true,
        ..hop
    }
}

/// Inserts the verdict after the hop at which policy is checked. Does nothing unless the probe passed that hop.
///
/// A missing rule counts as the cause of a failure only if it is enforced and the probe `has_failed`.
fn insert_verdict(hops: &mut Vec<Hop>, direction: Direction, verdict: &Verdict, has_failed: bool) {
    let (kind, mode) = match direction {
        Direction::Outward => (HopKind::Source, verdict.outward),
        Direction::Forwarded => (HopKind::Forward, verdict.outward),
        Direction::Call => (HopKind::Source, verdict.inward),
        Direction::Inward => (HopKind::Device, verdict.inward),
    };
    let Some(position) = hops
        .iter()
        .position(|hop| (hop.kind, hop.state) == (kind, HopState::Ok) && !hop.egress)
    else {
        return;
    };

    let node = hops[position].node.clone();
    let needed = &verdict.needed;
    let (reason, title) = match direction {
        Direction::Outward | Direction::Forwarded => ("policy_out", format!("policy-out {mode}")),
        Direction::Call => (
            "policy_in",
            format!("policy-in {mode} of {}, at its published port", needed.to),
        ),
        Direction::Inward => ("policy_in", format!("policy-in {mode}")),
    };
    let hop = match (&verdict.permit, mode) {
        (_, PolicyMode::Off) => return,
        (Some(permit), _) => passed(kind, &node, format!("{title}: allowed by {permit}")),
        (None, PolicyMode::Enforce) if has_failed => {
            hops.truncate(position + 1);
            let hint = format!(
                "netctl policy allow {} {}",
                Word(&needed.from),
                Word(needed.to.with_ports(needed.ports))
            );
            failed(kind, &node, reason, format!("{title}: no rule allows {needed}"), hint)
        }
        (None, _) => passed(kind, &node, format!("{title}: passes, but lacks the rule \"{needed}\"")),
    };
    hops.insert(position + 1, mark_as_policy(hop));
}
