//! Which peers the encrypted tunnel reaches, and what follows for datagrams and pings (docs/design/nat.md).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use model::{Intent, NodeId};
use rand::seq::IteratorRandom;

use super::{GossipAction, GossipNode};
use crate::{membership::PingOutcome, nat};

/// Only the node behind NAT can begin a session. It gives up a dead one after 15 s, and a lost handshake costs 5 s.
const NEW_SESSION: Duration = Duration::from_secs(25);

#[derive(Debug, Default)]
pub(super) struct Reach {
    /// Whether each peer answered its last probes. A verdict stands until the next, also over a restart.
    pub(super) verdicts: BTreeMap<NodeId, bool>,
    pub(super) unreached: BTreeSet<NodeId>,
    /// Until then, silence inside the tunnel may only mean that WireGuard has no session yet.
    excused: BTreeMap<NodeId, Duration>,
}

impl Reach {
    pub(super) fn new(verdicts: BTreeMap<NodeId, bool>) -> Reach {
        Reach {
            verdicts,
            ..Reach::default()
        }
    }

    pub(super) fn follow(&mut self, now: Duration, me: NodeId, before: &Intent, intent: &Intent) {
        if intent.revision == 0 {
            return;
        }
        if !intent.fields.cluster.encryption_phase.receives_encrypted() {
            *self = Reach::default();
            return;
        }
        self.verdicts.retain(|id, _| intent.nodes.contains_key(id));
        self.excused.retain(|_, until| now < *until);
        let session = |of: &Intent, peer: NodeId| {
            let keys = [me, peer].map(|id| Some(of.fields.nodes.get(&id)?.wireguard?.public_key));
            (keys, of.fields.encryption_port())
        };
        for &id in intent.nodes.keys() {
            if nat::is_between(intent, me, id) && session(before, id) != session(intent, id) {
                self.excused.insert(id, now + NEW_SESSION);
            }
        }
        self.judge(me, intent);
    }

    /// Across NAT a peer must first prove that it answers. Any other must first fail to.
    fn judge(&mut self, me: NodeId, intent: &Intent) {
        let in_use = intent.fields.cluster.encryption_phase.sends_encrypted();
        let answers = |id: &NodeId| {
            self.verdicts
                .get(id)
                .copied()
                .unwrap_or_else(|| !nat::is_between(intent, me, *id))
        };
        let peers = intent.nodes.keys().copied().filter(|id| in_use && *id != me);
        self.unreached = peers.filter(|id| !answers(id)).collect();
    }
}

impl GossipNode {
    pub(super) fn on_probed(&mut self, verdicts: &BTreeMap<NodeId, bool>) {
        self.reach.verdicts.extend(verdicts);
        self.reach.judge(self.me, &self.intent);
    }

    pub(super) fn way_to(&self, node: NodeId, advertised: SocketAddr) -> SocketAddr {
        nat::gossip_address(&self.intent, self.me, node, advertised)
    }

    /// Whether this node and `node` are behind different NATs, as far as probes tell.
    pub(super) fn is_apart(&self, node: NodeId) -> bool {
        self.reach.unreached.contains(&node) && nat::hides_both(&self.intent, self.me, node)
    }

    /// A member with open ports that can pass a datagram on. `None` also if `node` needs none.
    pub(super) fn relay_for(&mut self, node: NodeId) -> Option<(NodeId, SocketAddr)> {
        let (unreached, intent) = (&self.reach.unreached, &self.intent);
        if !unreached.contains(&node) {
            return None;
        }
        let fits =
            |id: &NodeId| intent.nodes.contains_key(id) && !unreached.contains(id) && !intent.fields.is_behind_nat(*id);
        let relay = self.membership.unsuspected().filter(fits).choose(&mut self.rng)?;
        Some((relay, self.addr(relay)?))
    }

    pub(super) fn start_ping(&mut self, now: Duration, node: NodeId) {
        if self.is_apart(node) {
            let down_in_log = self.intent.nodes.get(&node).is_some_and(|n| n.down);
            self.health.out_of_reach(now, node, down_in_log);
            self.health_dirty = true;
        } else if let Some(advertised) = self.signed_addr(node).or_else(|| self.addr(node)) {
            let addr = self.way_to(node, advertised);
            let limits = self.membership.ping_limits(node);
            self.actions.push(GossipAction::Ping { node, addr, limits });
        } else {
            self.health.skipped(now, node);
        }
    }

    pub(super) fn on_pinged(&mut self, now: Duration, node: NodeId, outcome: PingOutcome) {
        let is_excused = self.reach.excused.get(&node).is_some_and(|until| now < *until);
        if is_excused && outcome == PingOutcome::Silent {
            self.health.skipped(now, node);
        } else {
            self.health.pinged(now, node, outcome);
            self.health_dirty = true;
        }
    }
}
