//! Chooses the questions to ask, and joins their answers into one verdict for each node.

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
    evidence::{Carriage, Knock, KnockTarget, ProbeOutcome, Testimony, Vitals, describe_vitals, line},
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
const ROUTINE: Duration = Duration::from_millis(1900);
/// Most routine probes at a time. Also the most other probes, and the most inquiries, in one tick.
pub(super) const BATCH: usize = 16;
/// In a larger cluster only managers knock and follow conditions, or a node would get thousands of questions a second.
const SMALL_CLUSTER: usize = 32;
/// An answer counts for isolation, and outside the managers of a large cluster, for so long.
const RECENT: Duration = Duration::from_secs(10);
const FIRST_RELEASE_WITH_PROBES: Release = Release(0, 4);

/// What this node has observed on its own host.
#[derive(Debug, Clone, Default)]
pub struct OwnState {
    pub has_witness: bool,
    pub has_manager: bool,
    pub conditions: BTreeSet<Condition>,
    /// On the leader: the nodes without a stream to it.
    pub streamless: BTreeSet<NodeId>,
}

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

/// A node gets no further question until the judge has the answer.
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

#[derive(Debug)]
pub struct Judge {
    me: NodeId,
    pairs: BTreeMap<NodeId, Pair>,
    inquiries: BTreeMap<NodeId, Inquiry>,
    flaps: BTreeMap<NodeId, Flaps>,
    view: OwnView,
    vitals: Vitals,
    patience: Duration,
    asking: BTreeSet<NodeId>,
    /// The peers to probe outside their turn, and since when.
    urgent: BTreeMap<NodeId, Duration>,
    /// The peers that should hear of a change here.
    unnotified: BTreeSet<NodeId>,
    next_routine: Duration,
    /// The peer whose turn was last.
    cursor: NodeId,
    verdicts: BTreeMap<NodeId, Verdict>,
}

fn is_plain(intent: &Intent) -> bool {
    intent.fields.cluster.encryption_phase == EncryptionPhase::Off
}

fn managers(intent: &Intent) -> impl Iterator<Item = NodeId> {
    intent
        .nodes
        .iter()
        .filter(|(_, node)| node.role == Role::Manager)
        .map(|(id, _)| *id)
}

fn watches_closely(intent: &Intent, node: NodeId) -> bool {
    intent.nodes.len() <= SMALL_CLUSTER || intent.nodes.get(&node).is_some_and(|node| node.role == Role::Manager)
}

fn answers_probes(facts: &Facts, node: NodeId) -> bool {
    node_row(facts, node).and_then(|row| Release::read(&row.version)) >= Some(FIRST_RELEASE_WITH_PROBES)
}

impl Judge {
    /// The `dead` nodes of the last run stay down until their tasks or their netd answer.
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
            patience: Duration::ZERO,
            asking: BTreeSet::new(),
            urgent: BTreeMap::new(),
            unnotified: BTreeSet::new(),
            next_routine: Duration::ZERO,
            cursor: me,
        }
    }

    /// Only those that find something. The verdict on a dead host applies once that host answers again.
    pub fn verdicts(&self) -> &BTreeMap<NodeId, Verdict> {
        &self.verdicts
    }

    /// The answer to a probe from `peer`: this node's vitals, and what arrives here from there.
    pub fn answer(&self, peer: NodeId) -> (Vitals, Carriage) {
        (
            self.vitals.clone(),
            self.pairs.get(&peer).map_or(Carriage::All, |pair| pair.inbound),
        )
    }

    pub fn tick(&mut self, now: Duration, seen: Observed<'_>) -> Vec<Question> {
        self.patience = seen.patience;
        self.flaps
            .retain(|id, flaps| !flaps.is_calm(now) && seen.intent.nodes.contains_key(id));
        self.follow_gossip(now, seen);
        self.examine_self(now, seen);
        self.judge_all(now, seen);
        let mut questions = self.due_inquiries(now, seen);
        questions.extend(self.due_probes(now, seen));
        questions
    }

    pub fn handle_probed(&mut self, now: Duration, intent: &Intent, node: NodeId, outcome: ProbeOutcome) {
        self.asking.remove(&node);
        if let ProbeOutcome::Answered { vitals, .. } = &outcome {
            if !intent.is_confined(node) {
                self.view.compare(now, vitals);
            }
            // Any peer may speak for a node. None may speak against one.
            for vouched in &vitals.vouches_for {
                if let Some(inquiry) = self.inquiries.get_mut(vouched)
                    && (!intent.is_confined(node) || inquiry.lacks_own_evidence())
                {
                    inquiry.acquit();
                }
            }
        }
        match (&outcome, self.flaps.get_mut(&node)) {
            (ProbeOutcome::Lost, _) => self.flaps.entry(node).or_default().handle_loss(now),
            (ProbeOutcome::Answered { .. }, Some(flaps)) => flaps.handle_answer(),
            _ => {}
        }
        let pair = self.pairs.entry(node).or_default();
        let before = pair.inbound;
        pair.handle(now, self.patience, outcome);
        if !is_plain(intent) {
            pair.forget_tunnel();
        }
        if pair.inbound != before {
            self.unnotified.insert(node);
        }
        if pair.is_unsettled() || self.flaps.get(&node).is_some_and(|flaps| !flaps.is_lasting()) {
            self.urgent.entry(node).or_insert(now);
        }
    }

    pub fn handle_inquired(&mut self, node: NodeId, testimony: Option<Testimony>, knocks: BTreeMap<EndpointId, Knock>) {
        self.asking.remove(&node);
        // With more, each is asked so rarely that this node may miss the witness's last answer.
        let is_crowded = self.inquiries.len() > BATCH;
        let testimony = testimony.map(|testimony| Testimony {
            is_last: testimony.is_last || is_crowded,
            ..testimony
        });
        if let Some(inquiry) = self.inquiries.get_mut(&node) {
            inquiry.end_round(testimony, knocks);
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

    pub fn evidence(&self, now: Duration, node: NodeId, silence: Option<Silence>) -> Vec<Evidence> {
        let daemon = match (silence, self.pairs.get(&node)) {
            _ if node == self.me => return describe_vitals(&self.vitals, Duration::ZERO),
            (None, Some(pair)) => {
                let flaps = self
                    .flaps
                    .get(&node)
                    .map(|flaps| line("tunnel", flaps.describe(), Duration::ZERO));
                return pair.describe(now).into_iter().chain(flaps).collect();
            }
            (None, None) => "answers gossip; not probed yet, or of a release before 0.4",
            (Some(Silence::Unmet), _) => "not met yet",
            (Some(Silence::Refuses), _) => "its host refuses connections to it",
            (Some(Silence::Hangs), _) => "its host accepts connections, and netd does not answer",
            (Some(Silence::HostDown), _) => "neither it nor its host answers",
        };
        let mut lines = vec![line("daemon", daemon, Duration::ZERO)];
        lines.extend(
            self.inquiries
                .get(&node)
                .into_iter()
                .flat_map(|inquiry| inquiry.describe(now)),
        );
        lines
    }

    fn follow_gossip(&mut self, now: Duration, seen: Observed<'_>) {
        self.inquiries.retain(|id, _| seen.silent.contains_key(id));
        for (id, silence) in seen.silent {
            match silence {
                Silence::Unmet => _ = self.pairs.remove(id),
                Silence::HostDown => {
                    if self.pairs.remove(id).is_some() {
                        self.flaps.entry(*id).or_default().handle_loss(now);
                    }
                    self.inquiries.insert(*id, Inquiry::of_dead_node());
                }
                Silence::Refuses | Silence::Hangs => {
                    let pair = self.pairs.entry(*id).or_default();
                    pair.interrupt();
                    let promised = pair.vitals.take().map(|(_, vitals)| vitals.has_witness);
                    let inquiry = self.inquiries.entry(*id).or_default();
                    inquiry.is_witness_promised = promised.or(inquiry.is_witness_promised);
                    // This node has started too late for a promise. But a netd that hangs was not stopped in good order.
                    if inquiry.is_witness_promised.is_none()
                        && *silence == Silence::Hangs
                        && answers_probes(seen.facts, *id)
                        && endpoints_of(seen.facts, *id).any(|e| is_witnessed(seen.intent, &e))
                    {
                        inquiry.is_witness_promised = Some(true);
                    }
                }
            }
        }
    }

    fn examine_self(&mut self, now: Duration, seen: Observed<'_>) {
        self.view.follow(now, seen.intent.revision, seen.own.has_manager);
        let mut conditions = seen.own.conditions.clone();
        conditions.extend(self.view.is_stale(seen.patience).then_some(Condition::StaleView));
        conditions.extend(self.is_isolated(now, seen).then_some(Condition::Isolated));
        let answering = self
            .inquiries
            .iter()
            .filter(|(_, inquiry)| inquiry.has_knock(Knock::Answered));
        let vitals = Vitals {
            has_witness: seen.own.has_witness,
            has_manager: seen.own.has_manager,
            revision: seen.intent.revision,
            conditions: conditions.iter().map(|condition| 1 << *condition as u32).sum(),
            vouches_for: answering.map(|(id, _)| *id).take(BATCH).collect(),
        };
        let news = |of: &Vitals| (of.has_witness, of.conditions, of.vouches_for.clone());
        if news(&vitals) != news(&self.vitals) {
            self.unnotified.extend(managers(seen.intent));
        }
        self.vitals = vitals;
    }

    /// One broken pair does not show which end is at fault, and a peer that answers nothing may be dead. Confined workers
    /// may lie, also together.
    fn is_isolated(&self, now: Duration, seen: Observed<'_>) -> bool {
        let is_cut = |id: &NodeId, pair: &Pair| pair.fault() == Some(Fault::Cut) || seen.facts.unreached.contains(id);
        let recently = now.saturating_sub(RECENT + self.patience);
        let answering = self
            .pairs
            .iter()
            .filter(|(_, pair)| pair.vitals.as_ref().is_some_and(|(at, _)| *at >= recently));
        let (cut, others): (Vec<_>, Vec<_>) = answering.partition(|(id, pair)| is_cut(id, pair));
        let is_untested = |id: &NodeId| !seen.silent.contains_key(id) && !answers_probes(seen.facts, *id);
        cut.len() >= 2
            && cut.iter().any(|(id, _)| !seen.intent.is_confined(**id))
            && others.iter().all(|(_, pair)| pair.is_unsettled())
            && !seen.intent.nodes.keys().any(is_untested)
    }

    fn judge_all(&mut self, now: Duration, seen: Observed<'_>) {
        let mut all = BTreeMap::<NodeId, Verdict>::new();
        for (id, inquiry) in &self.inquiries {
            let hangs = seen.silent.get(id) == Some(&Silence::Hangs);
            let endpoints = Vec::from_iter(endpoints_of(seen.facts, *id));
            all.insert(*id, inquiry.verdict(now, seen.patience, hangs, seen.intent, &endpoints));
        }
        for (id, pair) in self.pairs.iter().filter(|(_, pair)| pair.is_troubled()) {
            let verdict = all.entry(*id).or_default();
            verdict.fault = verdict.fault.or(pair.fault().filter(|_| is_plain(seen.intent)));
            verdict
                .conditions
                .extend(pair.vitals.iter().flat_map(|(_, vitals)| vitals.conditions()));
        }
        for (id, flaps) in self.flaps.iter().filter(|(id, _)| !seen.silent.contains_key(id)) {
            let verdict = all.entry(*id).or_default();
            if !flaps.is_lasting() {
                verdict.fault = verdict.fault.or(flaps.is_flapping().then_some(Fault::Flapping));
            } else if seen.own.streamless.contains(id) {
                // It cannot tell this node so itself.
                verdict.conditions.insert(Condition::StaleView);
            }
        }
        all.entry(self.me).or_default().conditions = self.vitals.conditions();
        all.retain(|id, verdict| *verdict != Verdict::default() && seen.intent.nodes.contains_key(id));
        self.verdicts = all;
    }

    fn due_inquiries(&mut self, now: Duration, seen: Observed<'_>) -> Vec<Question> {
        let mut due = Vec::from_iter(self.inquiries.iter_mut().filter(|(id, inquiry)| {
            let has_host = matches!(seen.silent.get(id), Some(Silence::Refuses | Silence::Hangs));
            has_host && inquiry.due_at() <= now && !self.asking.contains(id)
        }));
        if due.is_empty() {
            return Vec::new();
        }
        due.sort_by_key(|(_, inquiry)| inquiry.due_at());
        let may_knock = watches_closely(seen.intent, self.me);
        let networks: BTreeSet<Vni> = endpoints_of(seen.facts, self.me)
            .filter(|_| may_knock)
            .map(|e| e.row.vni)
            .collect();
        let questions = due.into_iter().take(BATCH).map(|(&node, inquiry)| {
            self.asking.insert(node);
            let knocks = inquiry.begin_round(now, &Vec::from_iter(endpoints_of(seen.facts, node)), &networks);
            Question::Inquire { node, knocks }
        });
        questions.collect()
    }

    fn due_probes(&mut self, now: Duration, seen: Observed<'_>) -> Vec<Question> {
        let me = self.me;
        let can_answer = |id: &NodeId| *id != me && answers_probes(seen.facts, *id) && !seen.silent.contains_key(id);
        let mut due = BTreeSet::new();
        if now >= self.next_routine {
            self.next_routine = now + ROUTINE;
            let nodes = &seen.intent.nodes;
            let in_turn = nodes
                .range((Excluded(self.cursor), Unbounded))
                .chain(nodes.range(..=self.cursor));
            for id in in_turn.map(|(id, _)| *id).filter(can_answer).take(BATCH) {
                due.insert(id);
                self.cursor = id;
            }
            self.pairs.retain(|id, pair| {
                nodes.contains_key(id) && (!pair.is_troubled() || can_answer(id) || seen.silent.contains_key(id))
            });
            self.watch_troubles(now, seen);
        }
        self.unnotified.retain(can_answer);
        for id in &self.unnotified {
            self.urgent.entry(*id).or_insert(now);
        }
        self.urgent.retain(|id, _| can_answer(id));
        let waiting = self.urgent.iter().filter(|(id, _)| !self.asking.contains(id));
        let oldest_first: BTreeSet<_> = waiting.map(|(id, since)| (*since, *id)).collect();
        due.extend(oldest_first.into_iter().take(BATCH).map(|(_, id)| id));
        due.retain(|id| self.asking.insert(*id));
        let questions = due.into_iter().map(|node| {
            self.urgent.remove(&node);
            Question::Probe {
                node,
                tests_tunnel: is_plain(seen.intent),
                has_news: self.unnotified.remove(&node),
            }
        });
        questions.collect()
    }

    /// Queues the peers that have a trouble, and the managers if this node may have one: their word counts.
    fn watch_troubles(&mut self, now: Duration, seen: Observed<'_>) {
        let (mut watched, mut cut) = (Vec::new(), seen.facts.unreached.len());
        for (id, pair) in self.pairs.iter_mut().filter(|(_, pair)| pair.is_troubled()) {
            cut += usize::from(pair.fault().is_some());
            if pair.fault().is_some() || watches_closely(seen.intent, self.me) {
                watched.push(*id);
            } else {
                pair.vitals.take_if(|(at, _)| now > *at + RECENT);
            }
        }
        // All nodes may lose their manager at once, so they take turns.
        let turns = seen.intent.nodes.len().div_ceil(SMALL_CLUSTER).max(1) as u64;
        let is_its_turn = (now.as_secs() / 2 + self.me.0).is_multiple_of(turns);
        if self.view.is_suspect()
            || self.vitals.conditions != 0
            || (is_its_turn && (!seen.own.has_manager || cut >= BATCH))
        {
            watched.extend(managers(seen.intent));
        }
        for id in watched {
            self.urgent.entry(id).or_insert(now);
        }
    }
}
