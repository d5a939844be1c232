//! Confirms each death that SWIM reports with a direct ping (docs/design/contracts.md, "Death").
//!
//! The ping connects to the peer's gossip port over TCP. A pong means that SWIM was wrong, a refusal that only the
//! daemon is down, and silence that the host is down. Pings repeat while SWIM considers the node dead, and the last
//! result stands.

use std::{collections::BTreeMap, time::Duration};

use model::{api::NodeHealth, ids::NodeId};

/// Interval between direct pings of a node that SWIM considers dead.
const AGAIN: Duration = Duration::from_secs(1);
/// With more such nodes than this, that interval grows in proportion.
const PINGS_PER_INTERVAL: u32 = 64;
/// A node that loses most peers within this time suspects its own link. It waits this long before declaring them down.
const DISTRUST: Duration = Duration::from_secs(15);

/// How a direct ping ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PingOutcome {
    /// It was answered over mutual TLS.
    Pong,
    /// The host answered, and has no daemon that would.
    Refused,
    /// The host accepted the connection, and nothing followed.
    Hung,
    /// No attempt to connect got an answer.
    Silent,
}

/// The way in which a node's netd fails to answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Silence {
    Unmet,
    Refuses,
    Hangs,
    HostDown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PeerHealth {
    /// The last ping ended as [`PingOutcome::Hung`].
    hangs: bool,
    health: NodeHealth,
    /// Since when it is silent.
    silent: Option<Duration>,
}

/// The health of all nodes as this one sees it.
#[derive(Debug, Clone)]
pub struct HealthTracker {
    me: NodeId,
    peers: BTreeMap<NodeId, PeerHealth>,
    /// The peers that SWIM considers dead, each with the time of its next ping, or `None` during a ping.
    doubts: BTreeMap<NodeId, Option<Duration>>,
}

impl HealthTracker {
    /// Starts from the last known health, so that a restart withdraws nothing.
    pub fn new(me: NodeId, last: &BTreeMap<NodeId, NodeHealth>) -> Self {
        let peer = |h: &NodeHealth| PeerHealth {
            health: *h,
            silent: None,
            hangs: false,
        };
        let peers = last.iter().filter(|(id, _)| **id != me);
        HealthTracker {
            me,
            peers: peers.map(|(id, h)| (*id, peer(h))).collect(),
            doubts: BTreeMap::new(),
        }
    }

    /// Sets the list of nodes. New ones are unknown until seen. The caller must pass previously ready or uncertain
    /// nodes that SWIM has not met to `down`, so that they get pinged.
    pub fn nodes(&mut self, ids: impl Fn(NodeId) -> bool, all: impl Iterator<Item = NodeId>) {
        self.peers.retain(|id, _| ids(*id));
        self.doubts.retain(|id, _| ids(*id));
        for id in all.filter(|id| *id != self.me) {
            self.peers.entry(id).or_insert(PeerHealth {
                health: NodeHealth::Unknown,
                silent: None,
                hangs: false,
            });
        }
    }

    /// SWIM has heard from a node.
    pub fn up(&mut self, node: NodeId) {
        self.doubts.remove(&node);
        if let Some(p) = self.peers.get_mut(&node) {
            *p = PeerHealth {
                health: NodeHealth::Ready,
                silent: None,
                hangs: false,
            };
        }
    }

    /// Schedules a direct ping of a node that SWIM considers dead.
    pub fn down(&mut self, now: Duration, node: NodeId) {
        if self.peers.contains_key(&node) {
            self.doubts.entry(node).or_insert(Some(now));
        }
    }

    /// The nodes to ping now. The caller must report each result to `pinged`.
    pub fn due(&mut self, now: Duration) -> Vec<NodeId> {
        let doubts = self.doubts.iter_mut();
        doubts
            .filter_map(|(id, next)| next.take_if(|at| *at <= now).map(|_| *id))
            .collect()
    }

    /// A ping cannot tell now, because the address of the node or the way to it is still missing.
    pub fn skipped(&mut self, now: Duration, node: NodeId) {
        self.ping_later(now, node);
    }

    fn ping_later(&mut self, now: Duration, node: NodeId) {
        let doubted = u32::try_from(self.doubts.len()).unwrap_or(u32::MAX);
        if let Some(next) = self.doubts.get_mut(&node) {
            *next = Some(now + AGAIN * doubted.div_ceil(PINGS_PER_INTERVAL));
        }
    }

    /// Takes the log's word for a node that no ping from here can reach.
    pub fn out_of_reach(&mut self, now: Duration, node: NodeId, down_in_log: bool) {
        self.skipped(now, node);
        if let Some(p) = self.peers.get_mut(&node).filter(|p| p.health != NodeHealth::Down) {
            p.silent = None;
            p.health = if down_in_log {
                NodeHealth::Down
            } else {
                NodeHealth::Unknown
            };
        }
    }

    /// When a ping is due.
    pub fn next(&self) -> Option<Duration> {
        self.doubts.values().flatten().min().copied()
    }

    /// Records the result of a direct ping.
    pub fn pinged(&mut self, now: Duration, node: NodeId, outcome: PingOutcome) {
        self.ping_later(now, node);
        let Some(p) = self.peers.get_mut(&node) else {
            return;
        };
        if !self.doubts.contains_key(&node) {
            // SWIM has heard from it meanwhile.
            return;
        }
        p.silent = match outcome {
            PingOutcome::Silent => Some(p.silent.unwrap_or(now)),
            _ => None,
        };
        p.hangs = outcome == PingOutcome::Hung;
        match outcome {
            PingOutcome::Pong => p.health = NodeHealth::Ready,
            PingOutcome::Refused | PingOutcome::Hung => p.health = NodeHealth::DaemonDown,
            PingOutcome::Silent if p.health == NodeHealth::Down => {}
            PingOutcome::Silent => self.settle(now),
        }
    }

    /// Marks silent nodes as down. Waits if most peers fell silent at once, since this node is then more likely the one
    /// cut off.
    fn settle(&mut self, now: Duration) {
        let distrusts = self.distrusts(now);
        for p in self.peers.values_mut() {
            if let Some(since) = p.silent
                && (!distrusts || now.saturating_sub(since) >= DISTRUST)
            {
                p.health = NodeHealth::Down;
            }
        }
    }

    /// Whether most of the other nodes, and at least two, fell silent at once.
    pub fn distrusts(&self, now: Duration) -> bool {
        let fresh = |p: &&PeerHealth| p.silent.is_some_and(|s| now.saturating_sub(s) < DISTRUST);
        let lost = self.peers.values().filter(fresh).count();
        // Nodes that have long been dead say nothing about this one.
        let answers =
            |p: &&PeerHealth| p.silent.is_none() && matches!(p.health, NodeHealth::Ready | NodeHealth::DaemonDown);
        let rest = self.peers.values().filter(answers).count();
        lost >= 2 && lost > rest
    }

    /// Health of all nodes, this one included.
    pub fn health(&self) -> BTreeMap<NodeId, NodeHealth> {
        let others = self.peers.iter().map(|(id, p)| (*id, p.health));
        others.chain([(self.me, NodeHealth::Ready)]).collect()
    }

    /// The nodes that are not ready.
    pub fn silent(&self) -> BTreeMap<NodeId, Silence> {
        let silence = |p: &PeerHealth| match p.health {
            NodeHealth::Ready => None,
            NodeHealth::Unknown => Some(Silence::Unmet),
            NodeHealth::DaemonDown if p.hangs => Some(Silence::Hangs),
            NodeHealth::DaemonDown => Some(Silence::Refuses),
            NodeHealth::Down => Some(Silence::HostDown),
        };
        self.peers
            .iter()
            .filter_map(|(id, p)| Some((*id, silence(p)?)))
            .collect()
    }

    pub fn of(&self, node: NodeId) -> NodeHealth {
        self.peers.get(&node).map_or(NodeHealth::Ready, |p| p.health)
    }

    /// Nodes that SWIM (`met`) does not consider alive.
    pub fn unmet(&self, met: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let ids = self.peers.keys().copied();
        ids.filter(|id| !met(*id)).collect()
    }
}
