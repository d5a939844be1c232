//! Decides which peers get a question in each tick.
//!
//! *Routine* probes go round all peers in batches. *Urgent* probes go to peers with news or a problem, outside their
//! turn. Each kind of question has a limit for one tick, so that a node's load does not grow with the cluster.

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Unbounded},
    time::Duration,
};

use model::{Intent, NodeId, Vni, intent::Role};

use super::{
    evidence::KnockTarget,
    observed::{Observed, is_unencrypted},
    own_vitals::VITALS_TTL,
    peer::Peers,
};
use crate::{facts::endpoints_of, membership::Silence};

/// Interval between routine probes; a little less than four ticks.
const ROUTINE_INTERVAL: Duration = Duration::from_millis(1900);
/// The most routine probes in one tick. Urgent probes have a batch of their own.
pub(super) const BATCH_SIZE: usize = 16;
/// The most inquiries that begin a round in one tick.
pub(super) const INQUIRIES_PER_TICK: usize = 16;
/// With this many broken tunnels, a node suspects that it is the one cut off.
const MANY_BROKEN_TUNNELS: usize = 16;
/// In a larger cluster only managers knock and follow conditions, or a node would get thousands of questions a second.
const SMALL_CLUSTER: usize = 32;

/// A request for the caller to send. A node gets no further question until the judge has the answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// Answer with `Judge::handle_probed`. With `has_news`, the peer should probe this node in return.
    Probe {
        node: NodeId,
        tests_tunnel: bool,
        has_news: bool,
    },
    /// Ask the node's netd-run, and knock. Answer with `Judge::handle_inquired`.
    Inquire { node: NodeId, knocks: Vec<KnockTarget> },
}

/// The position in the round of routine probes.
#[derive(Debug)]
pub(super) struct Schedule {
    me: NodeId,
    next_routine: Duration,
    /// The peer whose turn was last.
    cursor: NodeId,
}

impl Schedule {
    pub(super) fn new(me: NodeId) -> Schedule {
        Schedule {
            me,
            next_routine: Duration::ZERO,
            cursor: me,
        }
    }

    /// Returns the questions to ask now, and notes in `peers` that their answers are outstanding.
    ///
    /// `has_own_problem` says that this node has a condition, or suspects that its view is stale.
    pub(super) fn start_due_questions(
        &mut self,
        now: Duration,
        peers: &mut Peers,
        has_own_problem: bool,
        observed: Observed<'_>,
    ) -> Vec<Question> {
        let mut questions = self.start_due_inquiries(now, peers, observed);

        let mut due = BTreeSet::new();
        if now >= self.next_routine {
            self.next_routine = now + ROUTINE_INTERVAL;
            due = self.next_routine_batch(observed);
            self.prune_peers(peers, observed);
            self.queue_troubled_peers(now, peers, has_own_problem, observed);
        }
        due.extend(self.next_urgent_batch(now, peers, observed));

        for node in due {
            let peer = peers.entry(node).or_default();
            if peer.awaits_answer {
                continue;
            }
            peer.awaits_answer = true;
            peer.urgent_since = None;
            questions.push(Question::Probe {
                node,
                tests_tunnel: is_unencrypted(observed.intent),
                has_news: std::mem::take(&mut peer.has_news),
            });
        }
        questions
    }

    /// Begins the rounds that are due, the longest overdue first.
    fn start_due_inquiries(&self, now: Duration, peers: &mut Peers, observed: Observed<'_>) -> Vec<Question> {
        let mut due = Vec::new();
        for (&node, peer) in peers {
            if let Some(inquiry) = &mut peer.inquiry
                && inquiry.due_at() <= now
                && !peer.awaits_answer
                && matches!(observed.silent.get(&node), Some(Silence::Refuses | Silence::Hangs))
            {
                due.push((node, inquiry, &mut peer.awaits_answer));
            }
        }
        if due.is_empty() {
            return Vec::new();
        }

        due.sort_by_key(|(_, inquiry, _)| inquiry.due_at());
        let knock_networks: BTreeSet<Vni> = if watches_closely(observed.intent, self.me) {
            endpoints_of(observed.facts, self.me)
                .map(|endpoint| endpoint.row.vni)
                .collect()
        } else {
            BTreeSet::new()
        };

        let mut questions = Vec::new();
        for (node, inquiry, awaits_answer) in due.into_iter().take(INQUIRIES_PER_TICK) {
            *awaits_answer = true;
            let endpoints = Vec::from_iter(endpoints_of(observed.facts, node));
            let knocks = inquiry.begin_round(now, &endpoints, &knock_networks);
            questions.push(Question::Inquire { node, knocks });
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
            .filter(|(id, _)| observed.can_probe(self.me, **id))
            .take(BATCH_SIZE)
        {
            batch.insert(id);
            self.cursor = id;
        }
        batch
    }

    /// Returns the peers that have waited longest for an urgent probe. Those that cannot answer one leave the queue.
    fn next_urgent_batch(&self, now: Duration, peers: &mut Peers, observed: Observed<'_>) -> Vec<NodeId> {
        let mut oldest_first = BTreeSet::new();
        for (&id, peer) in peers {
            if peer.has_news {
                peer.probe_soon(now);
            }
            let Some(since) = peer.urgent_since else { continue };

            if !observed.can_probe(self.me, id) {
                peer.has_news = false;
                peer.urgent_since = None;
            } else if !peer.awaits_answer {
                oldest_first.insert((since, id));
            }
        }
        oldest_first.into_iter().take(BATCH_SIZE).map(|(_, id)| id).collect()
    }

    /// Forgets removed nodes, and the problems of running peers that no further probe could clear.
    fn prune_peers(&self, peers: &mut Peers, observed: Observed<'_>) {
        peers.retain(|&id, peer| {
            peer.pair.take_if(|pair| {
                let is_stale = pair.is_troubled() && !observed.can_probe(self.me, id) && !observed.is_silent(id);
                is_stale || !observed.intent.nodes.contains_key(&id)
            });
            !peer.is_blank()
        });
    }

    /// Queues extra probes of the peers with a problem. If this node may have one itself, it also queues the
    /// managers, whose answers are trusted.
    fn queue_troubled_peers(&self, now: Duration, peers: &mut Peers, has_own_problem: bool, observed: Observed<'_>) {
        let mut broken_tunnels = observed.facts.unreached.len();
        for peer in peers.values_mut() {
            let Some(pair) = peer.pair.as_mut().filter(|pair| pair.is_troubled()) else {
                continue;
            };
            broken_tunnels += usize::from(pair.fault().is_some());
            if pair.fault().is_some() || watches_closely(observed.intent, self.me) {
                peer.probe_soon(now);
            } else {
                pair.vitals.take_if(|(at, _)| now > *at + VITALS_TTL);
            }
        }

        // All nodes may lose their manager at once, so they take turns of 2 s, about one routine interval.
        let turns = observed.intent.nodes.len().div_ceil(SMALL_CLUSTER).max(1) as u64;
        let is_its_turn = (now.as_secs() / 2 + self.me.0).is_multiple_of(turns);
        let may_be_cut_off = !observed.own.has_manager || broken_tunnels >= MANY_BROKEN_TUNNELS;
        if has_own_problem || (is_its_turn && may_be_cut_off) {
            for manager in observed.managers() {
                peers.entry(manager).or_default().probe_soon(now);
            }
        }
    }
}

/// Whether `node` knocks at tasks and keeps probing peers that report a condition. See [`SMALL_CLUSTER`].
fn watches_closely(intent: &Intent, node: NodeId) -> bool {
    intent.nodes.len() <= SMALL_CLUSTER || intent.nodes.get(&node).is_some_and(|node| node.role == Role::Manager)
}
