//! Node liveness: SWIM through the crate foca, and confirmation of the deaths that it reports.
//!
//! Uses no clock or socket. [`Membership::handle_data`] and [`Membership::tick`] take events, [`Membership::poll`]
//! yields actions, and [`Membership::next_timer`] schedules the next tick. The same seed and events give the same
//! outputs.

mod codec;
mod health;
mod member_state;
mod patience;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    num::{NonZeroU8, NonZeroUsize},
    time::Duration,
};

use foca::{
    Codec as _, Foca, Message, NoCustomBroadcast, Notification, PeriodicParams, ProbeNumber, Runtime, State, Timer,
};
use model::ids::NodeId;
use rand::{SeedableRng, rngs::StdRng};

pub(crate) use codec::shorten;
pub use codec::{Codec, CodecError, Member};
pub use health::{HealthTracker, PingOutcome, Silence};
pub use member_state::{Liveness, MemberState, digest};
pub use patience::{Allowance, PingLimits};

use self::patience::Patience;
use crate::seal::MAX_PLAIN;

/// How often one member is probed.
pub const PROBE_PERIOD: Duration = Duration::from_millis(300);
/// How long a direct answer may take before others are asked to probe.
pub const PROBE_RTT: Duration = Duration::from_millis(100);
/// How long a suspected member has to refute the suspicion.
pub const SUSPICION: Duration = Duration::from_millis(1500);
/// A tick this late means that this node stalled. That time does not count against its peers.
pub const LAG: Duration = Duration::from_millis(200);
/// In bytes: a packet's plaintext, minus the byte for its kind.
pub const MAX_MESSAGE: usize = MAX_PLAIN - 1;
/// Members notified directly of an address change. The others learn of it through gossip.
const GREETED: usize = 8;
/// A node that learns of more members at once is catching up, and does not pass them on.
const CATCHING_UP: usize = 64;
/// Maximum members read from a peer's [`Membership::state`].
pub const MAX_MEMBERS: usize = 16_384;

/// An action for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send this to a member.
    Send {
        to: Member,
        /// At most [`MAX_MESSAGE`] bytes.
        bytes: Vec<u8>,
    },
    /// A member answers.
    Up(Member),
    /// A member was declared dead, or has left.
    Down(Member),
    /// This node was falsely declared dead and has a new generation, which the caller must persist.
    Rejoined(Member),
}

#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// Malformed or out of place.
    #[error("a gossip message was rejected; hint: run the same version of netd on all nodes")]
    Message(#[source] foca::Error),
    /// From a node that was removed.
    #[error("a gossip message from {0}, which was removed from the cluster; hint: on that host: netctl cluster leave")]
    Removed(NodeId),
}

/// Buffers foca's outputs and timers.
#[derive(Debug, Default)]
struct FocaOutput {
    out: VecDeque<Output>,
    /// Sorted. foca can only search its members one by one.
    living: Vec<NodeId>,
    timers: BTreeMap<(Duration, u64), Timer<Member>>,
    count: u64,
    now: Duration,
    patience: Patience,
    probe: Option<Probe>,
}

/// The current probe, until it is answered.
#[derive(Debug)]
struct Probe {
    node: NodeId,
    number: ProbeNumber,
    allowance: Allowance,
    /// The keys of its timers, each with the time that was added.
    timers: Vec<((Duration, u64), Duration)>,
}

impl FocaOutput {
    /// An answered probe needs no extra time, and must not delay those of other members.
    fn answered(&mut self, node: NodeId, number: ProbeNumber) {
        self.patience.answered(node, number);
        let probe = self.probe.take_if(|probe| (probe.node, probe.number) == (node, number));
        for ((at, count), extra) in probe.into_iter().flat_map(|probe| probe.timers) {
            if let Some(timer) = self.timers.remove(&(at, count)) {
                // An overdue timer keeps its time, by which the next tick measures its lateness.
                self.timers.insert((self.now.clamp(at - extra, at), count), timer);
            }
        }
    }
}

impl Runtime<Member> for &mut FocaOutput {
    fn notify(&mut self, n: Notification<'_, Member>) {
        match n {
            Notification::MemberUp(m) => {
                if let Err(at) = self.living.binary_search(&m.node) {
                    self.living.insert(at, m.node);
                }
                self.out.push_back(Output::Up(*m));
            }
            Notification::MemberDown(m) => {
                self.living.retain(|node| *node != m.node);
                self.out.push_back(Output::Down(*m));
            }
            Notification::Rejoin(m) => self.out.push_back(Output::Rejoined(*m)),
            // A live member's new generation needs no event. The other notifications concern only this node.
            _ => {}
        }
    }

    fn send_to(&mut self, to: Member, data: &[u8]) {
        if let Ok(Message::Ping(number)) = codec::Codec.decode_header(data).map(|header| header.message) {
            self.patience.probed(to.node, number);
            self.probe = Some(Probe {
                node: to.node,
                number,
                allowance: self.patience.allowance(to.node),
                timers: Vec::new(),
            });
        }
        self.out.push_back(Output::Send {
            to,
            bytes: data.to_vec(),
        });
    }

    fn submit_after(&mut self, event: Timer<Member>, after: Duration) {
        self.count += 1;
        let mut of_probe = |extra: fn(Allowance) -> Duration| {
            self.probe.as_mut().map_or(Duration::ZERO, |probe| {
                let extra = extra(probe.allowance);
                probe.timers.push(((self.now + after + extra, self.count), extra));
                extra
            })
        };
        let extra = match &event {
            Timer::SendIndirectProbe { .. } => of_probe(Allowance::direct_answer),
            Timer::ProbeRandomMember(_) => of_probe(Allowance::probe),
            Timer::ChangeSuspectToDown { member_id, .. } => self.patience.allowance(member_id.node).suspicion(),
            _ => Duration::ZERO,
        };
        self.timers.insert((self.now + after + extra, self.count), event);
    }
}

/// The SWIM state of this node. Times are counted from any fixed moment.
pub struct Membership {
    foca: Foca<Member, codec::Codec, StdRng, NoCustomBroadcast>,
    pending: FocaOutput,
    /// Total time that this node stalled, subtracted from every timestamp.
    stood_still: Duration,
    removed: Box<dyn Fn(NodeId) -> bool + Send + Sync>,
}

impl std::fmt::Debug for Membership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Membership")
            .field("me", self.foca.identity())
            .field("members", &self.foca.num_members())
            .finish_non_exhaustive()
    }
}

fn config() -> foca::Config {
    let n = |n| NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN);
    let every = |ms, members| {
        Some(PeriodicParams {
            frequency: Duration::from_millis(ms),
            num_members: n(members),
        })
    };
    foca::Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: n(3),
        max_transmissions: NonZeroU8::new(10).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: SUSPICION,
        // Only bounds the memory for long-gone members. Generations distinguish live from dead.
        remove_down_after: Some(Duration::from_secs(3600)),
        max_packet_size: n(MAX_MESSAGE),
        notify_down_members: true,
        periodic_announce: every(30_000, 1),
        periodic_announce_to_down_members: every(5_000, 2),
        periodic_gossip: every(200, 3),
    }
}

impl Membership {
    /// This node's membership; `seed` feeds its random choices.
    pub fn new(me: Member, seed: u64) -> Self {
        Membership {
            foca: Foca::new(me, config(), StdRng::seed_from_u64(seed), codec::Codec),
            pending: FocaOutput::default(),
            stood_still: Duration::ZERO,
            removed: Box::new(|_| false),
        }
    }

    pub fn me(&self) -> Member {
        *self.foca.identity()
    }

    /// Rejects and stops probing the nodes that match `removed`. Nodes not yet in the log stay accepted: they hold the
    /// cluster's key, and their rows and votes count only once the log lists them.
    pub fn refuse(&mut self, now: Duration, removed: impl Fn(NodeId) -> bool + Send + Sync + 'static) {
        self.at(now);
        self.pending.patience.forget(&removed);
        self.removed = Box::new(removed);
        let gone: Vec<_> = self
            .foca
            .iter_members()
            .filter(|m| (self.removed)(m.id().node))
            .map(|m| foca::Member::new(*m.id(), m.incarnation(), State::Down))
            .collect();
        // Fails only when a member cannot be encoded, and the codec writes into a growing buffer.
        let _ = self.foca.apply_many(gone.into_iter(), true, &mut self.pending);
    }

    /// Advances the clock. Discounts a stall longer than [`LAG`], so that it uses up no timer. The first event after a
    /// stall is usually a datagram, not a tick.
    fn at(&mut self, now: Duration) {
        let late = self.overdue(now);
        if late > LAG {
            self.stood_still += late;
            self.pending.patience.was_late(late);
        }
        self.pending.now = self.pending.now.max(now.saturating_sub(self.stood_still));
        self.pending.patience.advance(self.pending.now);
    }

    /// The gossip timer may be late on purpose, which does not count.
    fn overdue(&self, now: Duration) -> Duration {
        let due = self.first(|t| !matches!(t, Timer::PeriodicGossip(_)));
        now.saturating_sub(due.unwrap_or(now))
    }

    /// Takes a message that came in a sealed packet.
    pub fn handle_data(&mut self, now: Duration, bytes: &[u8]) -> Result<(), MembershipError> {
        self.at(now);
        let header = codec::Codec
            .decode_header(bytes)
            .map_err(|e| MembershipError::Message(foca::Error::Decode(Box::new(e))))?;
        if (self.removed)(header.src.node) {
            return Err(MembershipError::Removed(header.src.node));
        }
        if let Message::Ack(number) = header.message {
            self.pending.answered(header.src.node, number);
        }
        self.foca
            .handle_data(bytes, &mut self.pending)
            .map_err(MembershipError::Message)
    }

    /// When [`Membership::tick`] is due; none: nothing is planned.
    pub fn next_timer(&self) -> Option<Duration> {
        // With nothing to gossip, that timer needs no wake-up. It runs with the next timer, or once there is an update.
        let quiet = self.foca.updates_backlog() == 0;
        self.first(|t| !(quiet && matches!(t, Timer::PeriodicGossip(_))))
    }

    fn first(&self, which: impl Fn(&Timer<Member>) -> bool) -> Option<Duration> {
        let mut timers = self.pending.timers.iter();
        let ((at, _), _) = timers.find(|(_, t)| which(t))?;
        Some(*at + self.stood_still)
    }

    /// Runs due timers.
    pub fn tick(&mut self, now: Duration) {
        self.at(now);
        let late = self.overdue(now);
        self.pending.patience.was_late(late);
        while let Some(first) = self.pending.timers.first_entry()
            && first.key().0 <= self.pending.now
        {
            let event = first.remove();
            if self.is_refuted(&event) {
                continue;
            }
            let begins_probe = matches!(event, Timer::ProbeRandomMember(_));
            // An incomplete probe cycle (after a pause) heals itself; nothing else can fail here.
            let _ = self.foca.handle_timer(event, &mut self.pending);
            if begins_probe {
                self.ask_suspects();
            }
        }
    }

    /// Tells each member that this node suspects, and asks for an answer. Random gossip alone may fail to carry the
    /// suspicion there, or the refutation back.
    fn ask_suspects(&mut self) {
        let mut suspects = BTreeMap::new();
        for timer in self.pending.timers.values().filter(|timer| !self.is_refuted(timer)) {
            if let Timer::ChangeSuspectToDown {
                member_id, incarnation, ..
            } = timer
            {
                suspects.insert(*member_id, *incarnation);
            }
        }
        // Far from the numbers in use, so that the answer is not taken for that of a probe.
        let number = self
            .pending
            .probe
            .as_ref()
            .map_or(0, |probe| probe.number.wrapping_add(128));
        for (to, incarnation) in suspects {
            if let Ok(bytes) = codec::ping_with_suspicion(self.me(), to, incarnation, number) {
                self.pending.out.push_back(Output::Send { to, bytes });
            }
        }
    }

    /// At the end of a suspicion foca tells the member that it is dead, even if the member has refuted it.
    fn is_refuted(&self, timer: &Timer<Member>) -> bool {
        let Timer::ChangeSuspectToDown {
            member_id, incarnation, ..
        } = timer
        else {
            return false;
        };
        self.foca
            .iter_members()
            .any(|m| m.id() == member_id && m.incarnation() != *incarnation)
    }

    pub fn ping_limits(&self, node: NodeId) -> PingLimits {
        self.pending.patience.allowance(node).ping()
    }

    /// The next thing to do.
    pub fn poll(&mut self) -> Option<Output> {
        self.pending.out.pop_front()
    }

    /// Announces a new address under a new generation, which the caller must persist.
    pub fn moved(&mut self, now: Duration, addr: SocketAddr) -> Member {
        self.at(now);
        let me = self.me();
        let new = Member {
            generation: me.generation.saturating_add(1),
            addr,
            ..me
        };
        // Fails only when nothing changes, or a member cannot be encoded.
        let _ = self.foca.change_identity(new, &mut self.pending);
        // foca resumes probing only once a peer has answered the new identity.
        let living: Vec<Member> = self.living().take(GREETED).collect();
        for m in living {
            let _ = self.foca.announce(m, &mut self.pending);
        }
        self.me()
    }

    /// Introduces this node to a member and asks for others. Only the node id in `to` must be correct.
    pub fn announce(&mut self, now: Duration, to: Member) {
        self.at(now);
        let _ = self.foca.announce(to, &mut self.pending);
    }

    /// All members, including this node, for sending to a peer.
    pub fn state(&self) -> Vec<MemberState> {
        let me = MemberState {
            member: self.me(),
            incarnation: 0,
            liveness: Liveness::Alive,
        };
        let others = self.foca.iter_membership_state().map(MemberState::from);
        std::iter::once(me).chain(others).collect()
    }

    /// The [`digest`] of all members.
    pub fn digest(&self) -> u64 {
        digest(self.state())
    }

    /// Merges member states from a peer or the disk, up to [`MAX_MEMBERS`].
    pub fn apply(&mut self, now: Duration, states: &[MemberState]) {
        self.at(now);
        let known = BTreeMap::from_iter(
            self.foca
                .iter_membership_state()
                .map(|m| (m.id().node, MemberState::from(m))),
        );
        let states = states.iter().take(MAX_MEMBERS);
        let news =
            Vec::from_iter(states.filter(|s| known.get(&s.member.node) != Some(s) && !(self.removed)(s.member.node)));
        let pass_on = news.len() <= CATCHING_UP;
        let _ = self
            .foca
            .apply_many(news.into_iter().map(Into::into), pass_on, &mut self.pending);
    }

    /// The other members that SWIM considers alive or suspect.
    pub fn living(&self) -> impl Iterator<Item = Member> + '_ {
        self.foca.iter_members().map(|m| *m.id())
    }

    /// The ids of [`Membership::living`], sorted.
    pub fn living_ids(&self) -> &[NodeId] {
        &self.pending.living
    }

    /// The other members that SWIM considers alive.
    pub fn unsuspected(&self) -> impl Iterator<Item = NodeId> + '_ {
        let alive = self.foca.iter_members().filter(|m| m.state() == State::Alive);
        alive.map(|m| m.id().node)
    }

    /// Tells some members that this node goes for good.
    pub fn leave(&mut self, now: Duration) {
        self.at(now);
        let _ = self.foca.leave_cluster(&mut self.pending);
    }
}
