//! Decides when to ping each peer through WireGuard, and which peers answer.
//!
//! The pings also make the handshakes, so that no task's packet waits for one, and end a session that a reboot has cut.
//!
//! A probe is a ping of full size. A small *trial probe* can go with it, which the host does not track;
//! [`super::tracking`] explains why.
//!
//! Peers ignore the handshakes of a node whose clock has gone back, but their own pings start a new session. They
//! cannot ping a node behind NAT, so they add a lost peer to the device anew, which makes WireGuard forget its time.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use model::NodeId;
use overlay::inner_address;

use super::tracking::Trial;

/// Between the probes of a peer that answers.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Between unanswered probes; a little less than the reconciler's poll interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(450);
/// Between the probes of a peer that counts as silent.
const SILENT_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Unanswered probes after which a peer is silent. They outlast one lost handshake, which costs 5 s.
const SILENT_AFTER: u32 = 16;
/// A silent peer is lost this long after the first unanswered probe. The peer gives its session up after 15 s.
const LOST_AFTER: Duration = Duration::from_millis(15_500);
/// Unanswered trial probes, including the one just sent, at which the trial has failed. They are few because traffic may
/// be blocked meanwhile, whereas a wrong verdict only costs some speed.
const TRIAL_FAILS_AFTER: u32 = 4;
/// The longest wait for the next probes after [`Probes::hasten`]. It also bounds their rate while a firewall keeps
/// changing.
const HASTENED_INTERVAL: Duration = Duration::from_secs(1);

/// The addresses that have answered since the last poll.
#[derive(Default)]
pub(super) struct Replies {
    pub to_probes: BTreeSet<Ipv4Addr>,
    pub to_trials: BTreeSet<Ipv4Addr>,
}

struct PeerProbes {
    due: Instant,
    unanswered: u32,
    /// When the first of the unanswered probes was sent.
    unanswered_since: Option<Instant>,
    is_lost: bool,
    has_answered: bool,
    unanswered_trials: u32,
    has_answered_trial: bool,
    /// The peer is dead, so its silence says nothing about tracking.
    is_excused: bool,
}

impl PeerProbes {
    fn trial(&self) -> Trial {
        // A new or returning peer may still be waiting for its handshake, unless it answers the regular probes.
        let has_answered_between_trials = self.unanswered < self.unanswered_trials;
        let has_session = self.has_answered_trial || has_answered_between_trials;
        let limit = if has_session { TRIAL_FAILS_AFTER } else { SILENT_AFTER };
        if self.unanswered_trials >= limit {
            Trial::Failed
        } else if self.has_answered_trial {
            Trial::Passed
        } else {
            Trial::Pending
        }
    }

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
            unanswered_since: None,
            is_lost: false,
            has_answered: false,
            unanswered_trials: 0,
            has_answered_trial: false,
            is_excused: false,
        });
    }

    /// Leaves these peers out of the trials. When one returns, its trial starts anew.
    pub(super) fn excuse_from_trials(&mut self, is_excused: impl Fn(NodeId) -> bool) {
        for (id, peer) in &mut self.0 {
            peer.is_excused = is_excused(*id);
            if peer.is_excused {
                peer.unanswered_trials = 0;
                peer.has_answered_trial = false;
            }
        }
    }

    /// Probes all peers soon, because the host's rules have changed.
    pub(super) fn hasten(&mut self, now: Instant) {
        for peer in self.0.values_mut() {
            peer.due = peer.due.min(now + HASTENED_INTERVAL);
        }
    }

    /// Takes the replies, and returns the addresses to ping now. `with_trials` says whether the caller sends trial
    /// probes too.
    pub(super) fn advance(&mut self, replies: &Replies, with_trials: bool, now: Instant) -> Vec<Ipv4Addr> {
        let mut due = Vec::new();
        for (id, peer) in &mut self.0 {
            let address = inner_address(*id);
            let with_trials = with_trials && !peer.is_excused;
            if peer.unanswered_trials > 0 && replies.to_trials.contains(&address) {
                peer.unanswered_trials = 0;
                peer.has_answered_trial = true;
            }

            if peer.unanswered > 0 && replies.to_probes.contains(&address) {
                peer.unanswered = 0;
                peer.unanswered_since = None;
                peer.has_answered = true;
                // An undecided trial keeps the pace of retries. A failed one is repeated with the regular probes.
                let awaits_trial = with_trials
                    && peer.trial() != Trial::Failed
                    && (peer.unanswered_trials > 0 || !peer.has_answered_trial);
                if !awaits_trial {
                    peer.due = now + PROBE_INTERVAL;
                }
            }

            if peer.due <= now {
                peer.unanswered = peer.unanswered.saturating_add(1);
                peer.unanswered_since.get_or_insert(now);
                peer.unanswered_trials = peer.unanswered_trials.saturating_add(with_trials.into());
                // A returning peer still counts as silent, but the exemption from conntrack may be the cause.
                let is_trial_pending = with_trials && peer.trial() == Trial::Pending;
                peer.due = now
                    + if peer.is_silent() && !is_trial_pending {
                        SILENT_RETRY_INTERVAL
                    } else {
                        RETRY_INTERVAL
                    };
                due.push(address);
            }
            peer.is_lost = peer.is_silent() && peer.unanswered_since.is_some_and(|since| since + LOST_AFTER <= now);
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
        self.select(|peer| peer.is_lost)
    }

    pub(super) fn trials(&self) -> BTreeMap<NodeId, Trial> {
        let peers = self.0.iter().filter(|(_, peer)| !peer.is_excused);
        peers.map(|(id, peer)| (*id, peer.trial())).collect()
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
        let reply = Replies {
            to_probes: BTreeSet::from([inner_address(peer)]),
            ..Replies::default()
        };
        let start = Instant::now();
        let mut probes = Probes::default();
        probes.add(NodeId(1), peer, start);
        assert_eq!(probes.advance(&reply, false, start), [inner_address(peer)]);
        assert!(probes.reached().is_empty(), "that reply was to an earlier probe");
        assert!(probes.advance(&reply, false, start + RETRY_INTERVAL).is_empty());
        for missed in 1..=SILENT_AFTER {
            assert_eq!(probes.reached(), BTreeSet::from([peer]));
            probes.advance(
                &Replies::default(),
                false,
                start + PROBE_INTERVAL + RETRY_INTERVAL * missed,
            );
        }
        assert!(probes.reached().is_empty() && probes.silent().contains(&peer));
    }

    /// Polls twice a second for `seconds`, while the peer answers as the flags say. Returns the number of probes.
    fn poll_for(probes: &mut Probes, now: &mut Instant, seconds: u32, answers_trials: bool) -> usize {
        let mut replies = Replies::default();
        let mut sent = 0;
        for _ in 0..seconds * 2 {
            *now += Duration::from_millis(500);
            let pinged = BTreeSet::from_iter(probes.advance(&replies, true, *now));
            sent += pinged.len();
            replies.to_trials = pinged.iter().copied().filter(|_| answers_trials).collect();
            replies.to_probes = pinged;
        }
        sent
    }

    #[test]
    fn a_trial_fails_quickly_and_is_then_repeated_slowly() {
        let peer = NodeId(2);
        let mut now = Instant::now();
        let mut probes = Probes::default();
        probes.add(NodeId(1), peer, now);
        assert_eq!(probes.trials()[&peer], Trial::Pending);

        assert_eq!(poll_for(&mut probes, &mut now, 2, true), 1);
        assert_eq!(probes.trials()[&peer], Trial::Passed);

        probes.hasten(now);
        assert_eq!(poll_for(&mut probes, &mut now, 3, false), TRIAL_FAILS_AFTER as usize);
        assert_eq!(probes.trials()[&peer], Trial::Failed);
        assert_eq!(poll_for(&mut probes, &mut now, 25, false), 2);
        assert_eq!(probes.reached(), BTreeSet::from([peer]));

        poll_for(&mut probes, &mut now, 11, true);
        assert_eq!(probes.trials()[&peer], Trial::Passed);
    }

    #[test]
    fn a_returning_peer_has_time_for_its_handshake() {
        let peer = NodeId(2);
        let mut now = Instant::now();
        let mut probes = Probes::default();
        probes.add(NodeId(1), peer, now);
        let mut miss = |probes: &mut Probes, count: u32| {
            for _ in 0..count {
                now += SILENT_RETRY_INTERVAL;
                probes.advance(&Replies::default(), true, now);
            }
            probes.trials().get(&peer).copied()
        };

        probes.excuse_from_trials(|_| true);
        assert_eq!(miss(&mut probes, 100), None);
        probes.excuse_from_trials(|_| false);
        assert_eq!(miss(&mut probes, SILENT_AFTER - 1), Some(Trial::Pending));
        assert_eq!(miss(&mut probes, 1), Some(Trial::Failed));
    }

    #[test]
    fn quick_probes_do_not_make_a_peer_lost_sooner() {
        for polls_without_trials in 0..SILENT_AFTER {
            let start = Instant::now();
            let mut probes = Probes::default();
            probes.add(NodeId(1), NodeId(2), start);
            for poll in 0..=30 {
                let now = start + Duration::from_millis(500) * poll;
                probes.hasten(now);
                probes.advance(&Replies::default(), poll >= polls_without_trials, now);
            }
            assert!(probes.lost().is_empty(), "{polls_without_trials} polls without trials");

            probes.advance(&Replies::default(), true, start + LOST_AFTER);
            assert_eq!(probes.lost(), BTreeSet::from([NodeId(2)]));
        }
    }

    #[test]
    fn the_trial_of_a_returning_peer_fails_within_ten_seconds() {
        let peer = NodeId(2);
        let mut now = Instant::now();
        let mut probes = Probes::default();
        probes.add(NodeId(1), peer, now);

        for (is_dead, seconds) in [(true, 60), (false, 10)] {
            probes.excuse_from_trials(|_| is_dead);
            for _ in 0..seconds * 2 {
                now += Duration::from_millis(500);
                probes.advance(&Replies::default(), true, now);
            }
        }
        assert_eq!(probes.trials()[&peer], Trial::Failed);
    }
}
