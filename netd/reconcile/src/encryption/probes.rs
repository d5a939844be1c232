//! Decides when to ping each peer through WireGuard, and which peers answer.
//!
//! The pings also make the handshakes, so that no task's packet waits for one, and end a session that a reboot has cut.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use model::NodeId;
use overlay::inner_address;

/// Between the probes of a peer that answers.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Between unanswered probes; a little less than the reconciler's poll interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(450);
/// Between the probes of a peer that counts as silent.
const SILENT_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Unanswered probes after which a peer is silent. They outlast one lost handshake, which costs 5 s.
const SILENT_AFTER: u32 = 16;
/// Unanswered probes after which a peer is lost. They take over 15 s, after which the peer gives its session up.
const LOST_AFTER: u32 = 20;

struct PeerProbes {
    due: Instant,
    unanswered: u32,
    has_answered: bool,
}

impl PeerProbes {
    fn is_silent(&self) -> bool {
        self.unanswered >= SILENT_AFTER
    }
}

/// The schedule and the results of the probes, by peer.
#[derive(Default)]
pub(super) struct Probes(BTreeMap<NodeId, PeerProbes>);

impl Probes {
    pub(super) fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) {
        self.0.retain(|id, _| keep(id));
    }

    /// Starts probing `peer`, unless it is probed already. Of two nodes the one with the lower id begins, because
    /// handshakes that cross each other both fail.
    pub(super) fn add(&mut self, me: NodeId, peer: NodeId, now: Instant) {
        self.0.entry(peer).or_insert(PeerProbes {
            due: if me < peer { now } else { now + RETRY_INTERVAL },
            unanswered: 0,
            has_answered: false,
        });
    }

    /// Takes the replies, and returns the addresses to ping now.
    pub(super) fn advance(&mut self, replies: &BTreeSet<Ipv4Addr>, now: Instant) -> Vec<Ipv4Addr> {
        let mut due = Vec::new();
        for (id, peer) in &mut self.0 {
            if peer.unanswered > 0 && replies.contains(&inner_address(*id)) {
                *peer = PeerProbes {
                    due: now + PROBE_INTERVAL,
                    unanswered: 0,
                    has_answered: true,
                };
            } else if peer.due <= now {
                peer.unanswered = peer.unanswered.saturating_add(1);
                peer.due = now
                    + if peer.is_silent() {
                        SILENT_RETRY_INTERVAL
                    } else {
                        RETRY_INTERVAL
                    };
                due.push(inner_address(*id));
            }
        }
        due
    }

    /// The peers that have answered, and have not fallen silent since.
    pub(super) fn reached(&self) -> BTreeSet<NodeId> {
        self.select(|peer| peer.has_answered && !peer.is_silent())
    }

    pub(super) fn silent(&self) -> BTreeSet<NodeId> {
        self.select(PeerProbes::is_silent)
    }

    pub(super) fn lost(&self) -> BTreeSet<NodeId> {
        self.select(|peer| peer.unanswered >= LOST_AFTER)
    }

    fn select(&self, wanted: impl Fn(&PeerProbes) -> bool) -> BTreeSet<NodeId> {
        self.0
            .iter()
            .filter(|(_, peer)| wanted(peer))
            .map(|(id, _)| *id)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_reached_from_its_first_reply_until_many_are_missing() {
        let peer = NodeId(2);
        let reply = BTreeSet::from([inner_address(peer)]);
        let start = Instant::now();
        let mut probes = Probes::default();
        probes.add(NodeId(1), peer, start);
        assert_eq!(probes.advance(&reply, start), [inner_address(peer)]);
        assert!(probes.reached().is_empty(), "that reply was to an earlier probe");
        assert!(probes.advance(&reply, start + RETRY_INTERVAL).is_empty());
        for missed in 1..=SILENT_AFTER {
            assert_eq!(probes.reached(), BTreeSet::from([peer]));
            probes.advance(&BTreeSet::new(), start + PROBE_INTERVAL + RETRY_INTERVAL * missed);
        }
        assert!(probes.reached().is_empty() && probes.silent().contains(&peer));
    }
}
