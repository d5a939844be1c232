//! Confirms each death that SWIM reports with a direct ping (docs/design/contracts.md, "Death").
//!
//! The ping connects to the peer's gossip port over TCP. A pong means that SWIM was wrong, a refusal that only the
//! daemon is down, and silence that the host is down. Pings repeat while SWIM considers the node dead, and the last
//! result stands.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use model::{api::NodeHealth, ids::NodeId};

/// Interval between direct pings of a node that SWIM considers dead.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// With more such nodes than this, that interval grows in proportion.
const PINGS_PER_INTERVAL: u32 = 64;
/// A node that loses most peers within this time suspects its own link. It waits this long before declaring them down.
const MASS_LOSS_GRACE: Duration = Duration::from_secs(15);

/// How a direct ping ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PingOutcome {
    /// It was answered over mutual TLS.
    Pong,
    /// The host refused the connection: it is up, but its daemon is not.
    Refused,
    /// The host accepted the connection, and nothing followed.
    Hung,
    /// No attempt to connect got an answer.
    Silent,
}

/// The way in which a node's netd fails to answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Silence {
    /// Its health is unknown: this node has not heard from it, or cannot reach it.
    Unmet,
    /// Its host refuses connections to the gossip port.
    Refuses,
    /// Its host accepts connections, but netd does not reply.
    Hangs,
    /// Not even its host answers.
    HostDown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PeerHealth {
    /// The last ping ended as [`PingOutcome::Hung`].
    hangs: bool,
    health: NodeHealth,
    /// When the current run of [`PingOutcome::Silent`] began.
    silent_since: Option<Duration>,
    /// SWIM has given the peer up, and nothing has shown since whether its tasks run.
    is_suspected: bool,
}

impl PeerHealth {
    fn new(health: NodeHealth) -> Self {
        PeerHealth {
            hangs: false,
            health,
            silent_since: None,
            is_suspected: false,
        }
    }

    /// Returns how the peer fails to answer, or `None` if it is ready.
    fn silence(&self) -> Option<Silence> {
        match self.health {
            NodeHealth::Ready => None,
            NodeHealth::Unknown => Some(Silence::Unmet),
            NodeHealth::DaemonDown if self.hangs => Some(Silence::Hangs),
            NodeHealth::DaemonDown => Some(Silence::Refuses),
            NodeHealth::Down => Some(Silence::HostDown),
        }
    }
}

/// The health of all nodes as this one sees it.
#[derive(Debug, Clone)]
pub struct HealthTracker {
    me: NodeId,
    peers: BTreeMap<NodeId, PeerHealth>,
    /// The peers that SWIM considers dead, each with the time of its next ping, or `None` during a ping.
    next_pings: BTreeMap<NodeId, Option<Duration>>,
}

impl HealthTracker {
    /// Starts from the last known health, so that a restart withdraws nothing.
    pub fn new(me: NodeId, last: &BTreeMap<NodeId, NodeHealth>) -> Self {
        let peers = last.iter().filter(|(id, _)| **id != me);
        HealthTracker {
            me,
            peers: peers.map(|(id, health)| (*id, PeerHealth::new(*health))).collect(),
            next_pings: BTreeMap::new(),
        }
    }

    /// Sets the list of nodes. New ones are unknown until seen.
    ///
    /// The caller must report the nodes that SWIM has not met as down, so that they get pinged.
    pub fn set_nodes(&mut self, is_member: impl Fn(NodeId) -> bool, members: impl Iterator<Item = NodeId>) {
        self.peers.retain(|id, _| is_member(*id));
        self.next_pings.retain(|id, _| is_member(*id));
        for id in members.filter(|id| *id != self.me) {
            self.peers.entry(id).or_insert(PeerHealth::new(NodeHealth::Unknown));
        }
    }

    /// Marks a node as ready, because SWIM has heard from it, and stops pinging it.
    pub fn on_member_up(&mut self, node: NodeId) {
        self.next_pings.remove(&node);
        if let Some(peer) = self.peers.get_mut(&node) {
            *peer = PeerHealth::new(NodeHealth::Ready);
        }
    }

    /// Schedules a direct ping of a node that SWIM considers dead.
    pub fn on_member_down(&mut self, now: Duration, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node)
            && let Entry::Vacant(next_ping) = self.next_pings.entry(node)
        {
            next_ping.insert(Some(now));
            peer.is_suspected = peer.health == NodeHealth::Ready;
        }
    }

    /// Ends the suspicion of a node whose netd is silent, because the inquiry into its tasks has a result.
    pub fn on_inquiry_concluded(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.health == NodeHealth::DaemonDown
        {
            peer.is_suspected = false;
        }
    }

    /// The nodes that SWIM has given up, and whose fate is still open.
    pub fn suspected(&self) -> impl Iterator<Item = NodeId> + '_ {
        let is_open =
            |peer: &PeerHealth| peer.is_suspected && matches!(peer.health, NodeHealth::Ready | NodeHealth::DaemonDown);
        let given_up = self.next_pings.keys().copied();
        given_up.filter(move |id| self.peers.get(id).is_some_and(is_open))
    }

    /// Returns the nodes to ping now. A node is not returned again until the caller has reported its result.
    pub fn take_due_pings(&mut self, now: Duration) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (id, next_ping) in &mut self.next_pings {
            if next_ping.take_if(|at| *at <= now).is_some() {
                due.push(*id);
            }
        }
        due
    }

    /// Postpones a ping that could prove nothing, because the node's address or its tunnel is still missing.
    pub fn postpone_ping(&mut self, now: Duration, node: NodeId) {
        self.ping_later(now, node);
    }

    fn ping_later(&mut self, now: Duration, node: NodeId) {
        let suspects = u32::try_from(self.next_pings.len()).unwrap_or(u32::MAX);
        if let Some(next) = self.next_pings.get_mut(&node) {
            *next = Some(now + PING_INTERVAL * suspects.div_ceil(PINGS_PER_INTERVAL));
        }
    }

    /// Takes the health of a node that no ping from here can reach from the Raft log.
    pub fn on_unreachable(&mut self, now: Duration, node: NodeId, down_in_log: bool) {
        self.postpone_ping(now, node);
        if let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.health != NodeHealth::Down) {
            peer.silent_since = None;
            peer.health = if down_in_log {
                NodeHealth::Down
            } else {
                NodeHealth::Unknown
            };
        }
    }

    /// Returns when the next ping is due.
    pub fn next_ping_at(&self) -> Option<Duration> {
        self.next_pings.values().flatten().min().copied()
    }

    /// Records the result of a direct ping.
    pub fn on_ping_result(&mut self, now: Duration, node: NodeId, outcome: PingOutcome) {
        self.ping_later(now, node);
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        if !self.next_pings.contains_key(&node) {
            // SWIM has heard from it meanwhile.
            return;
        }

        peer.silent_since = match outcome {
            PingOutcome::Silent => Some(peer.silent_since.unwrap_or(now)),
            _ => None,
        };
        peer.hangs = outcome == PingOutcome::Hung;
        match outcome {
            PingOutcome::Pong => *peer = PeerHealth::new(NodeHealth::Ready),
            PingOutcome::Refused | PingOutcome::Hung => peer.health = NodeHealth::DaemonDown,
            PingOutcome::Silent if peer.health == NodeHealth::Down => {}
            PingOutcome::Silent => self.mark_silent_peers_down(now),
        }
    }

    /// Marks silent nodes as down. Waits if most peers fell silent at once, since this node is then more likely the one
    /// cut off.
    fn mark_silent_peers_down(&mut self, now: Duration) {
        let may_be_cut_off = self.suspects_own_link(now);
        for peer in self.peers.values_mut() {
            if let Some(since) = peer.silent_since
                && (!may_be_cut_off || now.saturating_sub(since) >= MASS_LOSS_GRACE)
            {
                peer.health = NodeHealth::Down;
            }
        }
    }

    /// Whether most of the other nodes, and at least two, fell silent at once.
    pub fn suspects_own_link(&self, now: Duration) -> bool {
        let mut recently_lost = 0;
        let mut answering = 0;
        for peer in self.peers.values() {
            match peer.silent_since {
                Some(since) if now.saturating_sub(since) < MASS_LOSS_GRACE => recently_lost += 1,
                None if matches!(peer.health, NodeHealth::Ready | NodeHealth::DaemonDown) => answering += 1,
                // Nodes that have long been dead say nothing about this one.
                _ => {}
            }
        }
        recently_lost >= 2 && recently_lost > answering
    }

    /// Health of all nodes, this one included.
    pub fn health(&self) -> BTreeMap<NodeId, NodeHealth> {
        let others = self.peers.iter().map(|(id, peer)| (*id, peer.health));
        others.chain([(self.me, NodeHealth::Ready)]).collect()
    }

    /// The nodes that are not ready.
    pub fn silent(&self) -> BTreeMap<NodeId, Silence> {
        self.peers
            .iter()
            .filter_map(|(id, peer)| Some((*id, peer.silence()?)))
            .collect()
    }

    /// Returns the health of one node. An untracked node, such as this one, counts as ready.
    pub fn health_of(&self, node: NodeId) -> NodeHealth {
        self.peers.get(&node).map_or(NodeHealth::Ready, |peer| peer.health)
    }

    /// Returns the tracked nodes that SWIM does not consider alive.
    pub fn missing_nodes(&self, is_alive: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let ids = self.peers.keys().copied();
        ids.filter(|id| !is_alive(*id)).collect()
    }
}
