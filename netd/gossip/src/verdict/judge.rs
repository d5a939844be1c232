//! Takes the answers of other nodes, and keeps one [`Verdict`] for each node.
//!
//! The agent calls [`Judge::tick`] periodically, asks the returned [`Question`]s, and reports the answers. A peer whose
//! netd runs gets a *probe*, which tests the tunnel and returns the peer's own [`Vitals`]. A peer whose netd is silent
//! gets an *inquiry*, which asks its task runner (the *witness*) and connects to its tasks (*knocks*). The word of a
//! *confined* worker is not trusted.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    EndpointId, Intent, NodeId,
    api::Evidence,
    verdict::{Fault, Verdict},
};

use super::{
    evidence::{KnockResult, ProbeOutcome, RunnerReport, TunnelDelivery, Vitals, describe_vitals},
    inquiry::Inquiry,
    observed::Observed,
    own_view::OwnView,
    own_vitals::{compute_vitals, concerns_managers},
    peer::{Peer, Peers},
    schedule::{INQUIRIES_PER_TICK, Question, Schedule},
};
use crate::membership::Silence;

/// Interval between calls of [`Judge::tick`].
pub const TICK: Duration = Duration::from_millis(500);

/// What a [`Judge`] has found out.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Findings {
    /// The verdicts of the nodes that have a problem.
    ///
    /// A node whose host is down has one too. It keeps that node down when its host answers again, until its tasks do.
    pub verdicts: BTreeMap<NodeId, Verdict>,
    /// The nodes with a silent netd whose inquiry has a result, good or bad. They are no longer merely suspected.
    pub concluded: BTreeSet<NodeId>,
}

/// One node's evidence about all nodes, itself included.
#[derive(Debug)]
pub struct Judge {
    me: NodeId,
    peers: Peers,
    schedule: Schedule,
    view: OwnView,
    vitals: Vitals,
    /// The [`Observed::patience`] of the last tick.
    extra_wait: Duration,
    findings: Findings,
}

impl Judge {
    /// Creates a judge. The nodes that were `dead` before a restart stay down until their tasks or their netd answer.
    pub fn new(me: NodeId, dead: impl IntoIterator<Item = NodeId>) -> Judge {
        let peers = Peers::from_iter(dead.into_iter().map(|id| (id, Peer::of_dead_node())));
        let silent = Verdict {
            fault: Some(Fault::Silent),
            ..Verdict::default()
        };
        Judge {
            me,
            findings: Findings {
                verdicts: peers.keys().map(|id| (*id, silent.clone())).collect(),
                concluded: BTreeSet::new(),
            },
            peers,
            schedule: Schedule::new(me),
            view: OwnView::default(),
            vitals: Vitals::default(),
            extra_wait: Duration::ZERO,
        }
    }

    /// Returns the result of the last tick.
    pub fn findings(&self) -> &Findings {
        &self.findings
    }

    /// The answer to a probe from `peer`: this node's vitals, and what arrives here from there.
    pub fn answer(&self, peer: NodeId) -> (Vitals, TunnelDelivery) {
        let pair = self.peers.get(&peer).and_then(|peer| peer.pair.as_ref());
        (
            self.vitals.clone(),
            pair.map_or(TunnelDelivery::All, |pair| pair.inbound),
        )
    }

    /// Updates the verdicts, and returns the questions to ask now.
    pub fn tick(&mut self, now: Duration, observed: Observed<'_>) -> Vec<Question> {
        self.extra_wait = observed.patience;
        for (&id, peer) in &mut self.peers {
            peer.drop_outdated_evidence(now, id, observed);
        }
        for (&id, &silence) in observed.silent {
            self.peer_mut(id).handle_silence(now, id, silence, observed);
        }
        self.update_own_vitals(now, observed);
        self.update_findings(now, observed);

        let has_own_problem = self.view.is_suspect() || self.vitals.conditions != 0;
        self.schedule
            .start_due_questions(now, &mut self.peers, has_own_problem, observed)
    }

    /// Records the outcome of a [`Question::Probe`].
    pub fn handle_probed(&mut self, now: Duration, intent: &Intent, node: NodeId, outcome: ProbeOutcome) {
        if let ProbeOutcome::Answered { vitals, .. } = &outcome {
            self.learn_from_vitals(now, intent, node, vitals);
        }
        let extra_wait = self.extra_wait;
        self.peer_mut(node).handle_probed(now, extra_wait, intent, outcome);
    }

    /// Uses what `peer` says about the cluster: how recent its intent is, and whose tasks have answered it.
    fn learn_from_vitals(&mut self, now: Duration, intent: &Intent, peer: NodeId, vitals: &Vitals) {
        let is_trusted = !intent.is_confined(peer);
        if is_trusted {
            self.view.compare(now, vitals);
        }

        // A peer may speak for a silent node, but never against one. A confined worker's word counts only where this
        // node cannot find out for itself.
        for vouched in &vitals.vouches_for {
            if let Some(inquiry) = self.inquiry_mut(*vouched)
                && (is_trusted || inquiry.lacks_own_evidence())
            {
                inquiry.record_sign_of_life();
            }
        }
    }

    /// Records the outcome of a [`Question::Inquire`]. `report` is `None` if netd-run did not answer.
    pub fn handle_inquired(
        &mut self,
        node: NodeId,
        report: Option<RunnerReport>,
        knocks: BTreeMap<EndpointId, KnockResult>,
    ) {
        self.peer_mut(node).awaits_answer = false;

        // With more inquiries than fit a tick, each runs so rarely that this node may miss netd-run's notice that it
        // stops. Its later silence must then prove nothing.
        let inquiries = self.peers.values().filter(|peer| peer.inquiry.is_some());
        let is_crowded = inquiries.count() > INQUIRIES_PER_TICK;
        let report = report.map(|report| RunnerReport {
            is_last: report.is_last || is_crowded,
            ..report
        });
        if let Some(inquiry) = self.inquiry_mut(node) {
            inquiry.end_round(report, knocks);
        }
    }

    /// A silent node has answered the question whether it is locked.
    pub fn handle_locked(&mut self, node: NodeId) {
        if let Some(inquiry) = self.inquiry_mut(node) {
            inquiry.note_lock();
        }
    }

    /// A member asks to be probed. Anybody with the gossip key can forge that, so only the answer counts.
    pub fn handle_news(&mut self, now: Duration, node: NodeId) {
        self.peer_mut(node).probe_soon(now);
    }

    /// A member's netd was told to stop. Its netd-run may stop with it, as in an upgrade.
    pub fn handle_stopping(&mut self, node: NodeId) {
        let pair = self.peers.get_mut(&node).and_then(|peer| peer.pair.as_mut());
        if let Some((_, vitals)) = pair.and_then(|pair| pair.vitals.as_mut()) {
            vitals.has_witness = false;
        }
    }

    /// Describes for users what this node has observed of `node`. `silence` is set if its netd does not answer gossip.
    pub fn evidence(&self, now: Duration, node: NodeId, silence: Option<Silence>) -> Vec<Evidence> {
        if node == self.me {
            return describe_vitals(&self.vitals, Duration::ZERO);
        }
        self.peers.get(&node).unwrap_or(&Peer::default()).describe(now, silence)
    }

    fn peer_mut(&mut self, node: NodeId) -> &mut Peer {
        self.peers.entry(node).or_default()
    }

    fn inquiry_mut(&mut self, node: NodeId) -> Option<&mut Inquiry> {
        self.peers.get_mut(&node)?.inquiry.as_mut()
    }

    fn update_own_vitals(&mut self, now: Duration, observed: Observed<'_>) {
        self.view
            .update(now, observed.intent.revision, observed.own.has_manager);
        let vitals = compute_vitals(now, &self.view, &self.peers, observed);

        if concerns_managers(&self.vitals, &vitals) {
            for manager in observed.managers() {
                self.peer_mut(manager).has_news = true;
            }
        }
        self.vitals = vitals;
    }

    fn update_findings(&mut self, now: Duration, observed: Observed<'_>) {
        let mut verdicts = BTreeMap::new();
        for (&id, peer) in &self.peers {
            let verdict = peer.verdict(now, id, observed);
            if verdict != Verdict::default() {
                verdicts.insert(id, verdict);
            }
        }

        verdicts.entry(self.me).or_default().conditions = self.vitals.conditions();
        verdicts.retain(|id, verdict| *verdict != Verdict::default() && observed.intent.nodes.contains_key(id));

        let is_concluded = |inquiry: &Inquiry| inquiry.is_concluded(now, observed.patience);
        let concluded = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.inquiry.as_ref().is_some_and(is_concluded));
        self.findings = Findings {
            verdicts,
            concluded: concluded.map(|(id, _)| *id).collect(),
        };
    }
}
