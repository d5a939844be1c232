//! Adds the verdicts of policy to the hops of a trace. Pure.

use std::net::IpAddr;

use cluster::{
    outage,
    view::{node_row, service_at},
};
use model::{
    api::{Hop, HopKind, HopState},
    reasons::v0_4::POLICY_EVIDENCE,
    spec::PolicyMode,
};
use policy::{Party, Port, RuleSet, Verdict, frozen};

use crate::{
    explain::Observations,
    hop::{failed, passed},
    source::View,
    step::{Place, Response},
};

pub(crate) fn explain(view: View<'_>, seen: &Observations, hops: &mut Vec<Hop>) {
    blame_frozen_guard(view, seen, hops);
    if !policy::modes::are_used(view.intent) {
        return;
    }
    let (rules, probe) = (RuleSet::new(view.intent), seen.probe);
    let party = |address: IpAddr| Party::at(view.intent, address, service_at(view.intent, view.facts, address));
    let has_failed = !matches!(seen.response, Response::Answer(_));

    let (client, server) = (party(probe.from.ip()), party(probe.to.ip()));
    let is_vip = seen.plan.network.is_some() && seen.plan.service.is_some();
    let target = seen
        .plan
        .candidates
        .first()
        .filter(|_| is_vip)
        .map_or(probe.to, |backend| backend.address);
    let verdict = rules.judge(&client, &server, Port::new(probe.proto, target.port()));
    if !(is_vip && client.service == server.service) {
        add(hops, HopKind::Source, &verdict, has_failed);
    }

    // A tap sees a packet before the policy program does.
    let arrival = seen.reports.iter().find_map(|(node, report)| {
        let mut requests = report.as_ref().ok()?.requests.iter();
        Some((
            *node,
            requests
                .find(|s| matches!(s.place, Place::Task(_)) && !s.outgoing)?
                .packet,
        ))
    });
    let Some((node, packet)) = arrival else { return };
    let is_own_host = node_row(view.facts, node).is_some_and(|row| row.datapath_addr == packet.from.ip())
        || seen.plan.source == crate::source::Source::Host(node);
    if !is_own_host && packet.to.ip() != probe.from.ip() {
        let verdict = rules.judge(
            &party(packet.from.ip()),
            &party(packet.to.ip()),
            Port::new(probe.proto, packet.to.port()),
        );
        add(hops, HopKind::Device, &verdict, has_failed);
    }
}

/// A node without netd reports nothing, so a probe that its guard drops looks like one that the tunnel has lost.
fn blame_frozen_guard(view: View<'_>, seen: &Observations, hops: &mut [Hop]) {
    let Some(last) = hops
        .last_mut()
        .filter(|hop| hop.reason.as_deref() == Some("node_silent"))
    else {
        return;
    };
    let servers = Vec::from_iter(seen.plan.candidates.iter().map(|backend| {
        let address = backend.address.ip();
        (
            backend.node,
            Party::at(view.intent, address, service_at(view.intent, view.facts, address)),
        )
    }));
    let guards = frozen::guards(view.intent, outage::frozen_endpoints(view.facts));
    let Some(guard) = guards.iter().find(|guard| {
        guard.host == last.node
            && servers
                .iter()
                .any(|(node, server)| *node == guard.node && guard.belongs_to(server))
    }) else {
        return;
    };

    let detail = format!("the probe gets no answer; {}", guard.describe());
    *last = Hop {
        evidence: vec![POLICY_EVIDENCE.to_owned()],
        ..failed(
            HopKind::Device,
            &guard.host,
            "policy_frozen",
            detail,
            guard.outage.remedy(),
        )
    };
}

/// Puts a hop after the one of this kind. The released API can get no new kind, so its evidence tells it apart.
fn add(hops: &mut Vec<Hop>, kind: HopKind, verdict: &Verdict, has_failed: bool) {
    let (reason, mode) = if kind == HopKind::Source {
        ("policy_out", verdict.outward)
    } else {
        ("policy_in", verdict.inward)
    };
    let Some(at) = hops
        .iter()
        .position(|hop| (hop.kind, hop.state) == (kind, HopState::Ok))
    else {
        return;
    };
    let (node, needed, title) = (
        hops[at].node.clone(),
        &verdict.needed,
        format!("{} {mode}", reason.replace('_', "-")),
    );
    let hop = match (&verdict.permit, mode) {
        (_, PolicyMode::Off) => return,
        (Some(permit), _) => passed(kind, &node, format!("{title}: allowed by {permit}")),
        (None, PolicyMode::Enforce) if has_failed => {
            hops.truncate(at + 1);
            failed(
                kind,
                &node,
                reason,
                format!("{title}: no rule allows {needed}"),
                format!(
                    "netctl policy allow {} {}",
                    needed.from,
                    needed.to.with_ports(needed.ports)
                ),
            )
        }
        (None, _) => passed(kind, &node, format!("{title}: passes, but lacks the rule \"{needed}\"")),
    };
    hops.insert(
        at + 1,
        Hop {
            evidence: vec![POLICY_EVIDENCE.to_owned()],
            ..hop
        },
    );
}
