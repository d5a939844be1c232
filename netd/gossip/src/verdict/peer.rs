//! One record of all that this node knows about a peer, and the verdict that follows from it.

use std::{collections::BTreeMap, time::Duration};

use model::{
    Intent, NodeId,
    api::Evidence,
    verdict::{Condition, Fault, Verdict},
};

use super::{
    evidence::{ProbeOutcome, evidence_line},
    flaps::Flaps,
    inquiry::{Inquiry, is_witnessed},
    observed::{Observed, is_unencrypted},
    pair::Pair,
};
use crate::{facts::endpoints_of, membership::Silence};

/// The records by peer. A node without one counts as [`Peer::default`].
pub(super) type Peers = BTreeMap<NodeId, Peer>;

/// The evidence about one peer, and the state of the questions to it.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The results of probes. `None` before the first probe, and while the peer's host is down.
    pub(super) pair: Option<Pair>,
    /// Open for as long as the peer's netd is silent.
    pub(super) inquiry: Option<Inquiry>,
    /// `None` unless a probe was lost recently.
    flaps: Option<Flaps>,
    /// The answer to a question is outstanding, so the peer gets no other.
    pub(super) awaits_answer: bool,
    /// Since when the peer is due for a probe outside its turn.
    pub(super) urgent_since: Option<Duration>,
    /// The peer should hear of a change on this node.
    pub(super) has_news: bool,
}

impl Peer {
    /// The record of a peer that was dead before this node restarted.
    pub(super) fn of_dead_node() -> Peer {
        Peer {
            inquiry: Some(Inquiry::of_dead_node()),
            ..Peer::default()
        }
    }

    /// Whether the record says nothing, and can be dropped.
    pub(super) fn is_blank(&self) -> bool {
        let has_evidence = self.pair.is_some() || self.inquiry.is_some() || self.flaps.is_some();
        let has_question = self.awaits_answer || self.urgent_since.is_some() || self.has_news;
        !has_evidence && !has_question
    }

    /// Queues a probe outside the peer's turn. A peer that is queued already keeps its place.
    pub(super) fn probe_soon(&mut self, now: Duration) {
        self.urgent_since.get_or_insert(now);
    }

    /// Records the outcome of a probe. `extra_wait` allows for a distant peer or an overloaded local node.
    pub(super) fn handle_probed(
        &mut self,
        now: Duration,
        extra_wait: Duration,
        intent: &Intent,
        outcome: ProbeOutcome,
    ) {
        self.awaits_answer = false;
        match (&outcome, &mut self.flaps) {
            (ProbeOutcome::Lost, flaps) => flaps.get_or_insert_default().handle_loss(now),
            (ProbeOutcome::Answered { .. }, Some(flaps)) => flaps.handle_answer(),
            _ => {}
        }

        let pair = self.pair.get_or_insert_default();
        let inbound_before = pair.inbound;
        pair.handle(now, extra_wait, outcome);
        if !is_unencrypted(intent) {
            pair.forget_tunnel();
        }

        // The peer learns only from this node what arrives here, and both ends must avoid a one-way tunnel.
        if pair.inbound != inbound_before {
            self.has_news = true;
        }
        if pair.is_unsettled() || self.flaps.as_ref().is_some_and(|flaps| !flaps.is_long_outage()) {
            self.probe_soon(now);
        }
    }

    /// Drops the evidence that no longer holds for the peer `id`: old outages, and the inquiry once netd answers again.
    pub(super) fn drop_outdated_evidence(&mut self, now: Duration, id: NodeId, observed: Observed<'_>) {
        self.flaps
            .take_if(|flaps| flaps.is_stable(now) || !observed.intent.nodes.contains_key(&id));
        self.inquiry.take_if(|_| !observed.is_silent(id));
    }

    /// Records that gossip finds the netd of the peer `id` silent.
    pub(super) fn handle_silence(&mut self, now: Duration, id: NodeId, silence: Silence, observed: Observed<'_>) {
        match silence {
            Silence::Unmet => self.pair = None,
            Silence::HostDown => {
                if self.pair.take().is_some() {
                    self.flaps.get_or_insert_default().handle_loss(now);
                }
                self.inquiry = Some(Inquiry::of_dead_node());
            }
            Silence::Refuses | Silence::Hangs => self.open_inquiry(id, silence, observed),
        }
    }

    /// Opens or continues the inquiry into a peer whose host is up, and decides whether its netd-run must answer.
    fn open_inquiry(&mut self, id: NodeId, silence: Silence, observed: Observed<'_>) {
        // The silent netd explains the lost probes, so they do not count against the tunnel.
        let pair = self.pair.get_or_insert_default();
        pair.reset_streak();

        let inquiry = self.inquiry.get_or_insert_default();
        if let Some((_, vitals)) = pair.vitals.take() {
            inquiry.is_witness_promised = Some(vitals.has_witness);
        }
        if inquiry.is_witness_promised.is_some() {
            return;
        }

        // This node started too late to get the peer's vitals. But a netd that hangs was not stopped on purpose, so a
        // netd-run with tasks there should still answer.
        if silence == Silence::Hangs
            && observed.has_row(id)
            && endpoints_of(observed.facts, id).any(|endpoint| is_witnessed(observed.intent, &endpoint))
        {
            inquiry.is_witness_promised = Some(true);
        }
    }

    /// Combines the evidence about the peer `id`. The default verdict means that it has no problem.
    pub(super) fn verdict(&self, now: Duration, id: NodeId, observed: Observed<'_>) -> Verdict {
        let mut verdict = Verdict::default();
        if let Some(inquiry) = &self.inquiry {
            let hangs = observed.silent.get(&id) == Some(&Silence::Hangs);
            let endpoints = Vec::from_iter(endpoints_of(observed.facts, id));
            verdict = inquiry.verdict(now, observed.patience, hangs, observed.intent, &endpoints);
        }

        if let Some(pair) = self.pair.as_ref().filter(|pair| pair.is_troubled()) {
            if is_unencrypted(observed.intent) {
                verdict.fault = verdict.fault.or(pair.fault());
            }
            if let Some((_, vitals)) = &pair.vitals {
                verdict.conditions.extend(vitals.conditions());
            }
        }

        if let Some(flaps) = self.flaps.as_ref().filter(|_| !observed.is_silent(id)) {
            if !flaps.is_long_outage() {
                if flaps.is_flapping() {
                    verdict.fault.get_or_insert(Fault::Flapping);
                }
            } else if observed.own.streamless.contains(&id) {
                // The leader has neither a stream nor an answer from the node, which thus cannot report this itself.
                verdict.conditions.insert(Condition::StaleView);
            }
        }
        verdict
    }

    /// Describes the evidence for users. `silence` is set if the peer's netd does not answer gossip.
    pub(super) fn describe(&self, now: Duration, silence: Option<Silence>) -> Vec<Evidence> {
        let daemon = match (silence, &self.pair) {
            (None, Some(pair)) => {
                let mut lines = pair.describe(now);
                if let Some(flaps) = &self.flaps {
                    lines.push(evidence_line("tunnel", flaps.describe(), Duration::ZERO));
                }
                return lines;
            }
            (None, None) => "answers gossip; not probed yet",
            (Some(Silence::Unmet), _) => "not met yet",
            (Some(Silence::Refuses), _) => "its host refuses connections to it",
            (Some(Silence::Hangs), _) => "its host accepts connections, and netd does not answer",
            (Some(Silence::HostDown), _) => "neither it nor its host answers",
        };

        let mut lines = vec![evidence_line("daemon", daemon, Duration::ZERO)];
        if let Some(inquiry) = &self.inquiry {
            lines.extend(inquiry.describe(now));
        }
        lines
    }
}
