//! Schedules the probes of other nodes, and combines their results into one [`Verdict`] for each node.
//!
//! The agent calls [`Judge::tick`] periodically, asks the returned [`Question`]s, and reports the answers. A peer whose
//! netd runs gets a *probe*, which tests the tunnel and returns the peer's own [`Vitals`]. A peer whose netd is silent
//! gets an *inquiry*, which asks its task runner (the *witness*) and connects to its tasks (*knocks*). The word of a
//! *confined* worker is not trusted.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
    time::Duration,
};

use model::{
    EndpointId, Intent, NodeId, Release, Vni,
    api::Evidence,
    encryption::EncryptionPhase,
    intent::Role,
    verdict::{Condition, Fault, Verdict},
};

use super::{
    evidence::{
        KnockResult, KnockTarget, ProbeOutcome, RunnerReport, TunnelDelivery, Vitals, describe_vitals, evidence_line,
    },
    flaps::Flaps,
    inquiry::{Inquiry, is_witnessed},
    own_view::OwnView,
    pair::Pair,
};
use crate::{
    membership::Silence,
    rows::Facts,
    view::{endpoints_of, node_row},
};

/// Interval between calls of [`Judge::tick`].
pub const TICK: Duration = Duration::from_millis(500);
/// Interval between routine probes; a little less than four ticks.
const ROUTINE_INTERVAL: Duration = Duration::from_millis(1900);
/// The most routine probes in one tick. Urgent probes have a batch of their own.
pub(super) const BATCH_SIZE: usize = 16;
/// The most inquiries that begin a round in one tick.
const INQUIRIES_PER_TICK: usize = 16;
/// The most nodes that one answer to a probe vouches for.
const MAX_VOUCHED: usize = 16;
/// With this many broken tunnels, a node suspects that it is the one cut off.
const MANY_BROKEN_TUNNELS: usize = 16;
/// In a larger cluster only managers knock and follow conditions, or a node would get thousands of questions a second.
const SMALL_CLUSTER: usize = 32;
/// How long a peer's answer counts as evidence of isolation, and how long a worker in a large cluster keeps it.
const VITALS_TTL: Duration = Duration::from_secs(10);
const FIRST_RELEASE_WITH_PROBES: Release = Release(0, 4);

/// What this node has observed on its own host.
#[derive(Debug, Clone, Default)]
pub struct OwnState {
    /// netd-run will answer for this node if netd falls silent.
    pub has_witness: bool,
    pub has_manager: bool,
    pub conditions: BTreeSet<Condition>,
    /// On the leader: the nodes without a stream to it.
    pub streamless: BTreeSet<NodeId>,
}

/// The inputs of one [`Judge::tick`].
#[derive(Debug, Clone, Copy)]
pub struct Observed<'a> {
    pub intent: &'a Intent,
    pub facts: &'a Facts,
    /// The nodes whose netd does not answer gossip.
    pub silent: &'a BTreeMap<NodeId, Silence>,
    /// Added to every time limit, for the distance of peers and for this node's own lateness.
    pub patience: Duration,
    pub own: &'a OwnState,
}

/// A request for the caller to send. A node gets no further question until the judge has the answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// Answer with [`Judge::handle_probed`]. With `has_news`, the peer should probe this node in return.
    Probe {
        node: NodeId,
        tests_tunnel: bool,
        has_news: bool,
    },
    /// Ask the node's netd-run, and knock. Answer with [`Judge::handle_inquired`].
    Inquire { node: NodeId, knocks: Vec<KnockTarget> },
}

/// One node's evidence about all nodes, itself included.
#[derive(Debug)]
pub struct Judge {
    me: NodeId,
    /// The results of probes, by peer.
    pairs: BTreeMap<NodeId, Pair>,
    inquiries: BTreeMap<NodeId, Inquiry>,
    flaps: BTreeMap<NodeId, Flaps>,
    view: OwnView,
    vitals: Vitals,
    extra_wait: Duration,
    /// The peers whose answer is outstanding.
    in_flight: BTreeSet<NodeId>,
    /// The peers to probe outside their turn, and since when.
    urgent: BTreeMap<NodeId, Duration>,
    /// The peers that should hear of a change here.
    unnotified: BTreeSet<NodeId>,
    next_routine: Duration,
    /// The peer whose turn was last.
    cursor: NodeId,
    verdicts: BTreeMap<NodeId, Verdict>,
}

fn is_unencrypted(intent: &Intent) -> bool {
    intent.fields.cluster.encryption_phase == EncryptionPhase::Off
}

fn managers(intent: &Intent) -> impl Iterator<Item = NodeId> {
    intent
        .nodes
        .iter()
        .filter(|(_, node)| node.role == Role::Manager)
        .map(|(id, _)| *id)
}

/// Whether `node` knocks at tasks and keeps probing peers that report a condition. See [`SMALL_CLUSTER`].
fn watches_closely(intent: &Intent, node: NodeId) -> bool {
    intent.nodes.len() <= SMALL_CLUSTER || intent.nodes.get(&node).is_some_and(|node| node.role == Role::Manager)
}

fn answers_probes(facts: &Facts, node: NodeId) -> bool {
    node_row(facts, node).and_then(|row| Release::read(&row.version)) >= Some(FIRST_RELEASE_WITH_PROBES)
}

/// Whether `me` can expect `peer` to answer a probe.
fn can_probe(me: NodeId, peer: NodeId, observed: Observed<'_>) -> bool {
    peer != me && answers_probes(observed.facts, peer) && !observed.silent.contains_key(&peer)
}

impl Judge {
    /// Creates a judge. The nodes that were `dead` before a restart stay down until their tasks or their netd answer.
    pub fn new(me: NodeId, dead: impl IntoIterator<Item = NodeId>) -> Judge {
        let inquiries: BTreeMap<_, _> = dead.into_iter().map(|id| (id, Inquiry::of_dead_node())).collect();
        let silent = Verdict {
            fault: Some(Fault::Silent),
            ..Verdict::default()
        };
        Judge {
            me,
            pairs: BTreeMap::new(),
            verdicts: inquiries.keys().map(|id| (*id, silent.clone())).collect(),
            inquiries,
            flaps: BTreeMap::new(),
            view: OwnView::default(),
            vitals: Vitals::default(),
            extra_wait: Duration::ZERO,
            in_flight: BTreeSet::new(),
            urgent: BTreeMap::new(),
            unnotified: BTreeSet::new(),
            next_routine: Duration::ZERO,
            cursor: me,
        }
    }

    /// Returns the verdicts of the nodes that have a problem. That of a dead host applies once the host answers again.
    pub fn verdicts(&self) -> &BTreeMap<NodeId, Verdict> {
        &self.verdicts
    }

    /// The answer to a probe from `peer`: this node's vitals, and what arrives here from there.
    pub fn answer(&self, peer: NodeId) -> (Vitals, TunnelDelivery) {
        (
            self.vitals.clone(),
            self.pairs.get(&peer).map_or(TunnelDelivery::All, |pair| pair.inbound),
        )
    }

    /// Updates the verdicts, and returns the questions to ask now.
    pub fn tick(&mut self, now: Duration, observed: Observed<'_>) -> Vec<Question> {
        self.extra_wait = observed.patience;
        self.flaps
            .retain(|id, flaps| !flaps.is_stable(now) && observed.intent.nodes.contains_key(id));
        self.update_inquiries(now, observed);
        self.update_own_vitals(now, observed);
        self.update_verdicts(now, observed);

        let mut questions = self.start_due_inquiries(now, observed);
        questions.extend(self.start_due_probes(now, observed));
        questions
    }

    /// Records the outcome of a [`Question::Probe`].
    pub fn handle_probed(&mut self, now: Duration, intent: &Intent, node: NodeId, outcome: ProbeOutcome) {
        self.in_flight.remove(&node);
        if let ProbeOutcome::Answered { vitals, .. } = &outcome {
            self.learn_from_vitals(now, intent, node, vitals);
        }

        match (&outcome, self.flaps.get_mut(&node)) {
            (ProbeOutcome::Lost, _) => self.flaps.entry(node).or_default().handle_loss(now),
            (ProbeOutcome::Answered { .. }, Some(flaps)) => flaps.handle_answer(),
            _ => {}
        }

        let pair = self.pairs.entry(node).or_default();
        let before = pair.inbound;
        pair.handle(now, self.extra_wait, outcome);
        // An encrypted tunnel is judged by the probes through WireGuard instead.
        if !is_unencrypted(intent) {
            pair.forget_tunnel();
        }

        // The peer learns only from this node what arrives here, and both ends must avoid a one-way tunnel.
        if pair.inbound != before {
            self.unnotified.insert(node);
        }
        if pair.is_unsettled() || self.flaps.get(&node).is_some_and(|flaps| !flaps.is_long_outage()) {
            self.urgent.entry(node).or_insert(now);
        }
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
            if let Some(inquiry) = self.inquiries.get_mut(vouched)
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
        self.in_flight.remove(&node);
        // With more inquiries than fit a tick, each runs so rarely that this node may miss netd-run's notice that it
        // stops. Its later silence must then prove nothing.
        let is_crowded = self.inquiries.len() > INQUIRIES_PER_TICK;
        let report = report.map(|report| RunnerReport {
            is_last: report.is_last || is_crowded,
            ..report
        });
        if let Some(inquiry) = self.inquiries.get_mut(&node) {
            inquiry.end_round(report, knocks);
        }
    }

    /// A silent node has answered the question whether it is locked.
    pub fn handle_locked(&mut self, node: NodeId) {
        if let Some(inquiry) = self.inquiries.get_mut(&node) {
            inquiry.note_lock();
        }
    }

    /// A member asks to be probed. Anybody with the gossip key can forge that, so only the answer counts.
    pub fn handle_news(&mut self, now: Duration, node: NodeId) {
        self.urgent.entry(node).or_insert(now);
    }

    /// A member's netd was told to stop. Its netd-run may stop with it, as in an upgrade.
    pub fn handle_stopping(&mut self, node: NodeId) {
        if let Some((_, vitals)) = self.pairs.get_mut(&node).and_then(|pair| pair.vitals.as_mut()) {
            vitals.has_witness = false;
        }
    }

    /// Describes for users what this node has observed of `node`. `silence` is set if its netd does not answer gossip.
    pub fn evidence(&self, now: Duration, node: NodeId, silence: Option<Silence>) -> Vec<Evidence> {
        let daemon = match (silence, self.pairs.get(&node)) {
            _ if node == self.me => return describe_vitals(&self.vitals, Duration::ZERO),
            (None, Some(pair)) => {
                let flaps = self
                    .flaps
                    .get(&node)
                    .map(|flaps| evidence_line("tunnel", flaps.describe(), Duration::ZERO));
                return pair.describe(now).into_iter().chain(flaps).collect();
            }
            (None, None) => "answers gossip; not probed yet, or of a release before 0.4",
            (Some(Silence::Unmet), _) => "not met yet",
            (Some(Silence::Refuses), _) => "its host refuses connections to it",
            (Some(Silence::Hangs), _) => "its host accepts connections, and netd does not answer",
            (Some(Silence::HostDown), _) => "neither it nor its host answers",
        };

        let mut lines = vec![evidence_line("daemon", daemon, Duration::ZERO)];
        if let Some(inquiry) = self.inquiries.get(&node) {
            lines.extend(inquiry.describe(now));
        }
        lines
    }

    /// Opens an inquiry for each node that gossip finds silent, and closes those of the others.
    fn update_inquiries(&mut self, now: Duration, observed: Observed<'_>) {
        self.inquiries.retain(|id, _| observed.silent.contains_key(id));
        for (id, silence) in observed.silent {
            match silence {
                Silence::Unmet => {
                    self.pairs.remove(id);
                }
                Silence::HostDown => {
                    if self.pairs.remove(id).is_some() {
                        self.flaps.entry(*id).or_default().handle_loss(now);
                    }
                    self.inquiries.insert(*id, Inquiry::of_dead_node());
                }
                Silence::Refuses | Silence::Hangs => self.open_inquiry(*id, *silence, observed),
            }
        }
    }

    /// Opens or continues the inquiry into a node whose host is up, and decides whether its netd-run must answer.
    fn open_inquiry(&mut self, node: NodeId, silence: Silence, observed: Observed<'_>) {
        // The silent netd explains the lost probes, so they do not count against the tunnel.
        let pair = self.pairs.entry(node).or_default();
        pair.reset_streak();

        let inquiry = self.inquiries.entry(node).or_default();
        if let Some((_, vitals)) = pair.vitals.take() {
            inquiry.is_witness_promised = Some(vitals.has_witness);
        }
        if inquiry.is_witness_promised.is_some() {
            return;
        }

        // This node started too late to get the peer's vitals. But a netd that hangs was not stopped on purpose, so a
        // netd-run with tasks there should still answer.
        if silence == Silence::Hangs
            && answers_probes(observed.facts, node)
            && endpoints_of(observed.facts, node).any(|endpoint| is_witnessed(observed.intent, &endpoint))
        {
            inquiry.is_witness_promised = Some(true);
        }
    }

    fn update_own_vitals(&mut self, now: Duration, observed: Observed<'_>) {
        self.view
            .update(now, observed.intent.revision, observed.own.has_manager);
        let mut conditions = observed.own.conditions.clone();
        if self.view.is_stale(observed.patience) {
            conditions.insert(Condition::StaleView);
        }
        if self.is_isolated(now, observed) {
            conditions.insert(Condition::Isolated);
        }

        let answering = self
            .inquiries
            .iter()
            .filter(|(_, inquiry)| inquiry.has_knock(KnockResult::Answered));
        let vitals = Vitals {
            has_witness: observed.own.has_witness,
            has_manager: observed.own.has_manager,
            revision: observed.intent.revision,
            conditions: conditions.iter().map(|condition| 1 << *condition as u32).sum(),
            vouches_for: answering.map(|(id, _)| *id).take(MAX_VOUCHED).collect(),
        };

        let concerns_managers = vitals.has_witness != self.vitals.has_witness
            || vitals.conditions != self.vitals.conditions
            || vitals.vouches_for != self.vitals.vouches_for;
        if concerns_managers {
            self.unnotified.extend(managers(observed.intent));
        }
        self.vitals = vitals;
    }

    /// Whether this node's tunnel is cut to every peer that answers probes. Peers that answer nothing may be dead.
    fn is_isolated(&self, now: Duration, observed: Observed<'_>) -> bool {
        let recently = now.saturating_sub(VITALS_TTL + self.extra_wait);
        let answering = self
            .pairs
            .iter()
            .filter(|(_, pair)| pair.vitals.as_ref().is_some_and(|(at, _)| *at >= recently));
        let (cut, others): (Vec<_>, Vec<_>) =
            answering.partition(|(id, pair)| pair.fault() == Some(Fault::Cut) || observed.facts.unreached.contains(id));

        // One broken tunnel does not show which end is at fault. Confined workers may lie, also together.
        if cut.len() < 2 || cut.iter().all(|(id, _)| observed.intent.is_confined(**id)) {
            return false;
        }

        let has_working_tunnel = others.iter().any(|(_, pair)| !pair.is_unsettled());
        // A release before 0.4 answers no probes, so the tunnel to such a node may well work.
        let is_untested = |id: &NodeId| !observed.silent.contains_key(id) && !answers_probes(observed.facts, *id);
        !has_working_tunnel && !observed.intent.nodes.keys().any(is_untested)
    }

    fn update_verdicts(&mut self, now: Duration, observed: Observed<'_>) {
        let mut verdicts = BTreeMap::<NodeId, Verdict>::new();
        for (id, inquiry) in &self.inquiries {
            let hangs = observed.silent.get(id) == Some(&Silence::Hangs);
            let endpoints = Vec::from_iter(endpoints_of(observed.facts, *id));
            verdicts.insert(
                *id,
                inquiry.verdict(now, observed.patience, hangs, observed.intent, &endpoints),
            );
        }

        for (id, pair) in self.pairs.iter().filter(|(_, pair)| pair.is_troubled()) {
            let verdict = verdicts.entry(*id).or_default();
            // An encrypted tunnel is judged by the probes through WireGuard instead.
            if is_unencrypted(observed.intent) {
                verdict.fault = verdict.fault.or(pair.fault());
            }
            if let Some((_, vitals)) = &pair.vitals {
                verdict.conditions.extend(vitals.conditions());
            }
        }

        for (id, flaps) in self.flaps.iter().filter(|(id, _)| !observed.silent.contains_key(id)) {
            let verdict = verdicts.entry(*id).or_default();
            if !flaps.is_long_outage() {
                if flaps.is_flapping() {
                    verdict.fault.get_or_insert(Fault::Flapping);
                }
            } else if observed.own.streamless.contains(id) {
                // The leader has neither a stream nor an answer from the node, which thus cannot report this itself.
                verdict.conditions.insert(Condition::StaleView);
            }
        }

        verdicts.entry(self.me).or_default().conditions = self.vitals.conditions();
        verdicts.retain(|id, verdict| *verdict != Verdict::default() && observed.intent.nodes.contains_key(id));
        self.verdicts = verdicts;
    }

    /// Begins the rounds that are due, the longest overdue first, and marks their nodes as in flight.
    fn start_due_inquiries(&mut self, now: Duration, observed: Observed<'_>) -> Vec<Question> {
        let mut due = Vec::from_iter(self.inquiries.iter_mut().filter(|(id, inquiry)| {
            let has_host = matches!(observed.silent.get(id), Some(Silence::Refuses | Silence::Hangs));
            has_host && inquiry.due_at() <= now && !self.in_flight.contains(id)
        }));
        if due.is_empty() {
            return Vec::new();
        }

        due.sort_by_key(|(_, inquiry)| inquiry.due_at());
        let knock_networks: BTreeSet<Vni> = if watches_closely(observed.intent, self.me) {
            endpoints_of(observed.facts, self.me)
                .map(|endpoint| endpoint.row.vni)
                .collect()
        } else {
            BTreeSet::new()
        };

        let mut questions = Vec::new();
        for (&node, inquiry) in due.into_iter().take(INQUIRIES_PER_TICK) {
            self.in_flight.insert(node);
            let endpoints = Vec::from_iter(endpoints_of(observed.facts, node));
            let knocks = inquiry.begin_round(now, &endpoints, &knock_networks);
            questions.push(Question::Inquire { node, knocks });
        }
        questions
    }

    /// Picks this tick's routine and urgent probes, and marks their nodes as in flight.
    fn start_due_probes(&mut self, now: Duration, observed: Observed<'_>) -> Vec<Question> {
        let mut due = BTreeSet::new();
        if now >= self.next_routine {
            self.next_routine = now + ROUTINE_INTERVAL;
            due = self.next_routine_batch(observed);
            self.prune_pairs(observed);
            self.queue_troubled_peers(now, observed);
        }

        self.unnotified.retain(|id| can_probe(self.me, *id, observed));
        for id in &self.unnotified {
            self.urgent.entry(*id).or_insert(now);
        }
        self.urgent.retain(|id, _| can_probe(self.me, *id, observed));
        let waiting = self.urgent.iter().filter(|(id, _)| !self.in_flight.contains(id));
        let oldest_first: BTreeSet<_> = waiting.map(|(id, since)| (*since, *id)).collect();
        due.extend(oldest_first.into_iter().take(BATCH_SIZE).map(|(_, id)| id));

        let mut questions = Vec::new();
        for node in due {
            if self.in_flight.insert(node) {
                self.urgent.remove(&node);
                questions.push(Question::Probe {
                    node,
                    tests_tunnel: is_unencrypted(observed.intent),
                    has_news: self.unnotified.remove(&node),
                });
            }
        }
        questions
    }

    /// Returns the next peers in round-robin order.
    fn next_routine_batch(&mut self, observed: Observed<'_>) -> BTreeSet<NodeId> {
        let nodes = &observed.intent.nodes;
        let in_turn = nodes
            .range((Excluded(self.cursor), Unbounded))
            .chain(nodes.range(..=self.cursor));

        let mut batch = BTreeSet::new();
        for (&id, _) in in_turn
            .filter(|(id, _)| can_probe(self.me, **id, observed))
            .take(BATCH_SIZE)
        {
            batch.insert(id);
            self.cursor = id;
        }
        batch
    }

    /// Forgets removed nodes, and the problems of running peers that no further probe could clear.
    fn prune_pairs(&mut self, observed: Observed<'_>) {
        self.pairs.retain(|id, pair| {
            let is_stale =
                pair.is_troubled() && !can_probe(self.me, *id, observed) && !observed.silent.contains_key(id);
            observed.intent.nodes.contains_key(id) && !is_stale
        });
    }

    /// Queues extra probes of the peers with a problem. If this node may have one itself, it also queues the
    /// managers, whose answers are trusted.
    fn queue_troubled_peers(&mut self, now: Duration, observed: Observed<'_>) {
        let mut watched = Vec::new();
        let mut broken_tunnels = observed.facts.unreached.len();
        for (id, pair) in self.pairs.iter_mut().filter(|(_, pair)| pair.is_troubled()) {
            broken_tunnels += usize::from(pair.fault().is_some());
            if pair.fault().is_some() || watches_closely(observed.intent, self.me) {
                watched.push(*id);
            } else {
                pair.vitals.take_if(|(at, _)| now > *at + VITALS_TTL);
            }
        }

        // All nodes may lose their manager at once, so they take turns of 2 s, about one routine interval.
        let turns = observed.intent.nodes.len().div_ceil(SMALL_CLUSTER).max(1) as u64;
        let is_its_turn = (now.as_secs() / 2 + self.me.0).is_multiple_of(turns);
        let has_own_problem = self.view.is_suspect() || self.vitals.conditions != 0;
        let may_be_cut_off = !observed.own.has_manager || broken_tunnels >= MANY_BROKEN_TUNNELS;
        if has_own_problem || (is_its_turn && may_be_cut_off) {
            watched.extend(managers(observed.intent));
        }

        for id in watched {
            self.urgent.entry(id).or_insert(now);
        }
    }
}
