//! Judges this node itself. The result is the [`Vitals`] with which it answers probes.

use std::time::Duration;

use model::{
    NodeId,
    verdict::{Condition, Fault},
};

use super::{
    evidence::{KnockResult, Vitals},
    observed::Observed,
    own_view::OwnView,
    peer::Peers,
};

/// The most nodes that one answer to a probe vouches for.
const MAX_VOUCHED: usize = 16;
/// How long a peer's answer counts as evidence of isolation, and how long a worker in a large cluster keeps it.
pub(super) const VITALS_TTL: Duration = Duration::from_secs(10);

/// Computes this node's vitals. `view` must be up to date.
pub(super) fn compute_vitals(now: Duration, view: &OwnView, peers: &Peers, observed: Observed<'_>) -> Vitals {
    let mut conditions = observed.own.conditions.clone();
    if view.is_stale(observed.patience) {
        conditions.insert(Condition::StaleView);
    }
    if is_isolated(now, peers, observed) {
        conditions.insert(Condition::Isolated);
    }

    let with_answering_tasks = peers.iter().filter_map(|(id, peer)| {
        let inquiry = peer.inquiry.as_ref()?;
        inquiry.has_knock(KnockResult::Answered).then_some(*id)
    });
    Vitals {
        has_witness: observed.own.has_witness,
        has_manager: observed.own.has_manager,
        revision: observed.intent.revision,
        conditions: conditions.iter().map(|condition| 1 << *condition as u32).sum(),
        vouches_for: with_answering_tasks.take(MAX_VOUCHED).collect(),
    }
}

/// Whether the managers should hear of this change without waiting for their next routine probe.
pub(super) fn concerns_managers(before: &Vitals, after: &Vitals) -> bool {
    before.has_witness != after.has_witness
        || before.conditions != after.conditions
        || before.vouches_for != after.vouches_for
}

/// Whether this node's tunnel is cut to every peer that answers probes. Peers that answer nothing may be dead.
fn is_isolated(now: Duration, peers: &Peers, observed: Observed<'_>) -> bool {
    let recently = now.saturating_sub(VITALS_TTL + observed.patience);
    let answering = peers
        .iter()
        .filter_map(|(id, peer)| Some((id, peer.pair.as_ref()?)))
        .filter(|(_, pair)| pair.vitals.as_ref().is_some_and(|(at, _)| *at >= recently));
    let (cut, others): (Vec<_>, Vec<_>) =
        answering.partition(|(id, pair)| pair.fault() == Some(Fault::Cut) || observed.facts.unreached.contains(id));

    // One broken tunnel does not show which end is at fault. Confined workers may lie, also together.
    if cut.len() < 2 || cut.iter().all(|(id, _)| observed.intent.is_confined(**id)) {
        return false;
    }

    let has_working_tunnel = others.iter().any(|(_, pair)| !pair.is_unsettled());
    // A node whose row has not arrived gets no probes, so the tunnel to it may well work.
    let is_untested = |id: &NodeId| !observed.is_silent(*id) && !observed.has_row(*id);
    !has_working_tunnel && !observed.intent.nodes.keys().any(is_untested)
}
