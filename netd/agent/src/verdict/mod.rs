//! Gathers the evidence on which [`netd_gossip::verdict`] judges this node and the others.
//!
//! A *verdict* says whether a node still serves traffic, when it is neither plainly healthy nor dead: its tunnel may be
//! cut, or its netd may hang. The *judge* decides, and returns questions that gossip answers over the network.
//! `own_host` observes this node, and `knock` tests remote tasks.

mod knock;
mod own_host;

use std::{collections::BTreeSet, sync::Arc};

use cluster::DECISIONS;
use model::{NodeId, map::each_difference, problem::Cause};
use netd_gossip::{
    facts::Facts,
    verdict::{OwnState, Question, TICK},
};
use netd_support::{problems::record_result, sync::watch};
use netd_util::shell::Word;
pub(crate) use own_host::daemon_pulse;
use tokio::{
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};

use crate::{
    Agent,
    gossip::{Arrivals, TunnelEnd},
};

/// Observes this host and judges its peers, until the future is dropped.
pub(crate) async fn run(agent: Arc<Agent>) {
    let own = watch::Sender::default();
    tokio::join!(own_host::watch(&agent, &own), run_judge(&agent, &own));
}

async fn run_judge(agent: &Arc<Agent>, own: &watch::Sender<OwnState>) {
    let mut in_flight = JoinSet::new();
    let mut logged_facts = agent.facts();
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        while in_flight.try_join_next().is_some() {}

        let end = tunnel_end(agent);
        let own = own.borrow().clone();
        let questions = agent.gossip.judge(&own, end);
        let facts = agent.facts();
        for node in nodes_with_new_verdict(&logged_facts, &facts) {
            log_verdict(agent, node);
        }
        logged_facts = facts;

        // The probes of one tick share a raw socket, which the first of them opens.
        let mut arrivals = None;
        for question in questions {
            match question {
                Question::Probe {
                    node,
                    tests_tunnel,
                    has_news,
                } => {
                    let arrivals = arrivals.get_or_insert_with(|| match end {
                        Some(end) if tests_tunnel => open_arrivals(agent, end),
                        _ => None,
                    });
                    in_flight.spawn(netd_support::sync::boxed(agent.gossip.clone().probe(
                        node,
                        has_news,
                        arrivals.clone(),
                    )));
                }
                Question::Inquire { node, knocks } => {
                    let agent = agent.clone();
                    in_flight.spawn(netd_support::sync::boxed(async move {
                        let limit = agent.gossip.answer_timeout(node);
                        let knocking = knock::knock_at_all(agent.clone(), knocks, limit);
                        agent.gossip.inquire(node, knocking).await;
                    }));
                }
            }
        }
    }
}

/// Returns the address and MTU with which to test the tunnel, or `None` before the kernel has been programmed.
fn tunnel_end(agent: &Agent) -> Option<TunnelEnd> {
    // Test no larger packets than any network sends: a user may have lowered the MTUs to fit a narrow path.
    let intent = agent.intent();
    let is_used = |vni| intent.blocks.contains_key(vni) || intent.fields.ledgers.contains_key(vni);
    let used = intent.networks.values().filter(|network| is_used(&network.vni));
    let largest = used.map(|network| network.mtu.unwrap_or(u16::MAX)).max();
    let mtu = agent.reconciled().mtu.min(largest.unwrap_or(u16::MAX));
    if mtu == 0 {
        return None;
    }
    Some(TunnelEnd {
        source: agent.addresses.borrow().source,
        mtu,
    })
}

/// Opens the socket that receives the peers' test datagrams. A failure shows in the node's status.
fn open_arrivals(agent: &Agent, end: TunnelEnd) -> Option<Arc<Arrivals>> {
    let opened = Arrivals::open(end, agent.intent().settings.data_path_port);
    record_result(
        Cause::Kernel,
        "open a raw socket to probe the tunnel",
        "netd needs CAP_NET_RAW",
        &opened,
    );
    opened.ok().map(Arc::new)
}

fn nodes_with_new_verdict(before: &Facts, now: &Facts) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = before.unreached.symmetric_difference(&now.unreached).copied().collect();
    if !before.health.same(&now.health) {
        each_difference(&before.health, &now.health, |node, _, _| _ = nodes.insert(*node));
    }
    each_difference(&before.verdicts, &now.verdicts, |node, old, new| {
        let old_findings = old.into_iter().flat_map(|verdict| verdict.words());
        let new_findings = new.into_iter().flat_map(|verdict| verdict.words());
        if !old_findings.eq(new_findings) {
            nodes.insert(*node);
        }
    });
    nodes
}

fn log_verdict(agent: &Agent, node: NodeId) {
    agent.gossip.reset_verdict_age(node);
    let mut findings = Vec::new();
    if let Some(verdict) = agent.facts().verdicts.get(&node) {
        findings.extend(verdict.words());
    }

    let span = tracing::debug_span!(target: DECISIONS, "verdict", %node).entered();
    if !findings.is_empty() {
        tracing::warn!(%node, ?findings, "a verdict against a node; try: netctl node inspect {}", Word(node));
    }
    if !span.is_disabled() {
        let verdict = agent.gossip.verdict(node);
        let evidence = Vec::from_iter(
            verdict
                .evidence
                .iter()
                .map(|evidence| format!("{}: {}", evidence.subject, evidence.observed)),
        );
        tracing::debug!(
            target: DECISIONS,
            serves = verdict.serves,
            findings = ?verdict.findings,
            "{}",
            evidence.join("; ")
        );
    }
}
