//! Gathers the evidence on which [`cluster::verdict`] judges this node and the others.

mod knock;
mod own_host;

use std::{collections::BTreeSet, sync::Arc};

use cluster::{
    DECISIONS,
    rows::Facts,
    verdict::{OwnState, Question, TICK},
    view::each_difference,
};
use model::NodeId;
use netd_config::failures;
use netd_sync::watch;
pub(crate) use own_host::daemon_pulse;
use tokio::{
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};

use crate::{
    Agent,
    gossip::{Arrivals, TunnelEnd},
};

pub(crate) async fn run(agent: Arc<Agent>) {
    let own = watch::Sender::default();
    tokio::join!(own_host::watch(&agent, &own), judge(&agent, &own));
}

async fn judge(agent: &Arc<Agent>, own: &watch::Sender<OwnState>) {
    let (mut asking, mut logged) = (JoinSet::new(), agent.facts());
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        while asking.try_join_next().is_some() {}

        let (end, own) = (tunnel_end(agent), own.borrow().clone());
        let questions = agent.gossip.judge(&own, end);
        let facts = agent.facts();
        for node in judged_anew(&logged, &facts) {
            log_verdict(agent, node);
        }
        logged = facts;
        let mut arrivals = None;
        for question in questions {
            match question {
                Question::Probe {
                    node,
                    tests_tunnel,
                    has_news,
                } => {
                    let arrivals = arrivals.get_or_insert_with(|| listen(agent, end.filter(|_| tests_tunnel)?));
                    asking.spawn(agent.gossip.clone().probe(node, has_news, arrivals.clone()));
                }
                Question::Inquire { node, knocks } => {
                    let agent = agent.clone();
                    asking.spawn(async move {
                        let limit = agent.gossip.answer_timeout(node);
                        agent
                            .gossip
                            .inquire(node, knock::at_all(agent.clone(), knocks, limit))
                            .await;
                    });
                }
            }
        }
    }
}

/// `None` before the first pass.
fn tunnel_end(agent: &Agent) -> Option<TunnelEnd> {
    // A network's own MTU may be its user's answer to a narrow path.
    let intent = agent.intent();
    let is_used = |vni| intent.blocks.contains_key(vni) || intent.fields.ledgers.contains_key(vni);
    let used = intent.networks.values().filter(|network| is_used(&network.vni));
    let largest = used.map(|network| network.mtu.unwrap_or(u16::MAX)).max();
    let mtu = agent.reconciled().mtu.min(largest.unwrap_or(u16::MAX));
    (mtu > 0).then(|| TunnelEnd {
        source: agent.addresses.borrow().source,
        mtu,
    })
}

fn listen(agent: &Agent, end: TunnelEnd) -> Option<Arc<Arrivals>> {
    let opened = Arrivals::open(end, agent.intent().settings.data_path_port);
    failures::note(
        "open a raw socket to probe the tunnel",
        "netd needs CAP_NET_RAW",
        &opened,
    );
    opened.ok().map(Arc::new)
}

fn judged_anew(before: &Facts, now: &Facts) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = before.unreached.symmetric_difference(&now.unreached).copied().collect();
    if !before.health.same(&now.health) {
        each_difference(&before.health, &now.health, |node, _, _| _ = nodes.insert(*node));
    }
    each_difference(&before.verdicts, &now.verdicts, |node, was, is| {
        let [was, is] = [was, is].map(|verdict| verdict.into_iter().flat_map(|verdict| verdict.words()));
        if !was.eq(is) {
            nodes.insert(*node);
        }
    });
    nodes
}

fn log_verdict(agent: &Agent, node: NodeId) {
    agent.gossip.date_verdict(node);
    let findings = Vec::from_iter(
        agent
            .facts()
            .verdicts
            .get(&node)
            .into_iter()
            .flat_map(|verdict| verdict.words()),
    );
    let span = tracing::debug_span!(target: DECISIONS, "verdict", %node).entered();
    if !findings.is_empty() {
        tracing::warn!(%node, ?findings, "a verdict against a node; try: netctl node inspect {node}");
    }
    if !span.is_disabled() {
        let verdict = agent.gossip.verdict(node);
        let evidence = Vec::from_iter(
            verdict
                .evidence
                .iter()
                .map(|e| format!("{}: {}", e.subject, e.observed)),
        );
        tracing::debug!(target: DECISIONS, serves = verdict.serves, findings = ?verdict.findings, "{}", evidence.join("; "));
    }
}
