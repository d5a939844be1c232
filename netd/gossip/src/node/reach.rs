//! Tracks which peers the WireGuard tunnel reaches, and routes datagrams and pings accordingly.
//!
//! Gossip with a node behind NAT runs inside the tunnel. Two nodes behind different NATs cannot reach each other at
//! all, so their datagrams need a relay, and a failed ping between them proves nothing. See [`crate::nat`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use model::{Intent, NodeId};
use rand::seq::IteratorRandom;

use super::{GossipAction, GossipNode};
use crate::{membership::PingOutcome, nat};

/// How long a peer across NAT may stay silent after its WireGuard session has changed.
///
/// Only the node behind NAT can begin a session. It gives up a dead one after 15 s, and a lost handshake costs 5 s.
const SESSION_SETUP_GRACE: Duration = Duration::from_secs(25);

#[derive(Debug, Default)]
pub(super) struct Reachability {
    /// Whether each peer answered its last probes. A result stands until the next, also over a restart.
    pub(super) probe_results: BTreeMap<NodeId, bool>,
    /// The peers that the tunnel does not reach. Empty while the cluster sends unencrypted.
    pub(super) unreached: BTreeSet<NodeId>,
    /// Until then, silence inside the tunnel may only mean that WireGuard has no session yet.
    grace_until: BTreeMap<NodeId, Duration>,
}

impl Reachability {
    pub(super) fn new(probe_results: BTreeMap<NodeId, bool>) -> Reachability {
        Reachability {
            probe_results,
            ..Reachability::default()
        }
    }

    /// Adapts to a change of the cluster's desired state from `before` to `intent`.
    pub(super) fn on_intent(&mut self, now: Duration, me: NodeId, before: &Intent, intent: &Intent) {
        if intent.revision == 0 {
            return;
        }
        if !intent.fields.cluster.encryption_phase.receives_encrypted() {
            *self = Reachability::default();
            return;
        }

        self.probe_results.retain(|id, _| intent.nodes.contains_key(id));
        self.grace_until.retain(|_, until| now < *until);
        for &id in intent.nodes.keys() {
            if nat::is_either_behind_nat(intent, me, id) && needs_new_session(before, intent, [me, id]) {
                self.grace_until.insert(id, now + SESSION_SETUP_GRACE);
            }
        }

        self.update_unreached(me, intent);
    }

    fn update_unreached(&mut self, me: NodeId, intent: &Intent) {
        if !intent.fields.cluster.encryption_phase.sends_encrypted() {
            self.unreached.clear();
            return;
        }

        let peers = intent.nodes.keys().copied().filter(|id| *id != me);
        self.unreached = peers
            .filter(|id| match self.probe_results.get(id) {
                Some(answered) => !answered,
                // Without a result, only a peer across NAT is assumed to be unreachable.
                None => nat::is_either_behind_nat(intent, me, *id),
            })
            .collect();
    }
}

/// Whether the WireGuard port, or the key of either node in `pair`, has changed.
fn needs_new_session(before: &Intent, after: &Intent, pair: [NodeId; 2]) -> bool {
    let public_key = |intent: &Intent, id: &NodeId| Some(intent.fields.nodes.get(id)?.wireguard?.public_key);
    before.fields.encryption_port() != after.fields.encryption_port()
        || pair.iter().any(|id| public_key(before, id) != public_key(after, id))
}

impl GossipNode {
    pub(super) fn on_probed(&mut self, probe_results: &BTreeMap<NodeId, bool>) {
        self.reach.probe_results.extend(probe_results);
        self.reach.update_unreached(self.me, &self.intent);
    }

    /// Returns where to send gossip for `node`: to its advertised address, or into the tunnel.
    pub(super) fn route_to(&self, node: NodeId, advertised: SocketAddr) -> SocketAddr {
        nat::gossip_address(&self.intent, self.me, node, advertised)
    }

    /// Whether this node and `node` are behind different NATs, as far as probes tell.
    pub(super) fn is_behind_other_nat(&self, node: NodeId) -> bool {
        self.reach.unreached.contains(&node) && nat::are_both_behind_nat(&self.intent, self.me, node)
    }

    /// Picks a reachable member with open ports to relay a datagram to `node`. Returns `None` if `node` needs no
    /// relay, or no member qualifies.
    pub(super) fn relay_for(&mut self, node: NodeId) -> Option<(NodeId, SocketAddr)> {
        let unreached = &self.reach.unreached;
        if !unreached.contains(&node) {
            return None;
        }

        let relay = self
            .membership
            .unsuspected()
            .filter(|id| self.intent.nodes.contains_key(id))
            .filter(|id| !unreached.contains(id) && !self.intent.fields.is_behind_nat(*id))
            .choose(&mut self.rng)?;
        Some((relay, self.addr(relay)?))
    }

    /// Asks the caller to ping a node that SWIM considers dead. If no ping can get there, the Raft log decides.
    pub(super) fn start_ping(&mut self, now: Duration, node: NodeId) {
        if self.is_behind_other_nat(node) {
            let down_in_log = self.intent.nodes.get(&node).is_some_and(|entry| entry.down);
            self.health.on_unreachable(now, node, down_in_log);
            self.health_dirty = true;
        } else if let Some(advertised) = self.signed_addr(node).or_else(|| self.addr(node)) {
            let addr = self.route_to(node, advertised);
            let limits = self.membership.ping_limits(node);
            self.actions.push(GossipAction::Ping { node, addr, limits });
        } else {
            self.health.postpone_ping(now, node);
        }
    }

    pub(super) fn on_pinged(&mut self, now: Duration, node: NodeId, outcome: PingOutcome) {
        let is_in_grace = self.reach.grace_until.get(&node).is_some_and(|until| now < *until);
        if is_in_grace && outcome == PingOutcome::Silent {
            self.health.postpone_ping(now, node);
        } else {
            self.health.on_ping_result(now, node, outcome);
            self.health_dirty = true;
        }
    }
}
