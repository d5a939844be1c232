//! Node liveness: SWIM through the crate foca, and confirmation of the deaths that it reports.
//!
//! Uses no clock or socket. [`Membership::handle_data`] and [`Membership::tick`] take events, [`Membership::poll`]
//! yields actions, and [`Membership::next_timer`] schedules the next tick. The same seed and events give the same
//! outputs.

mod codec;
mod health;
mod member_state;
#[cfg(test)]
mod tests;
mod timeouts;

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

pub(crate) use codec::truncate_updates;
pub use codec::{Codec, CodecError, Member};
pub use health::{HealthTracker, PingOutcome, Silence};
pub use member_state::{Liveness, MemberState, digest};
pub use timeouts::{Allowance, PingLimits};

use self::timeouts::DelayEstimator;
use crate::seal::MAX_PLAIN;

/// How often one member is probed.
pub const PROBE_PERIOD: Duration = Duration::from_millis(300);
/// How long a direct answer may take before others are asked to probe.
pub const PROBE_RTT: Duration = Duration::from_millis(100);
/// How long a suspected member has to refute the suspicion.
pub const SUSPICION_TIMEOUT: Duration = Duration::from_millis(1500);
/// A tick this late means that this node stalled. That time does not count against its peers.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(200);
/// Maximum size of a SWIM message, in bytes: a packet's plaintext, minus the byte for its kind.
pub const MAX_MESSAGE: usize = MAX_PLAIN - 1;
/// Members notified directly of an address change. The others learn of it through gossip.
const MAX_MOVE_ANNOUNCEMENTS: usize = 8;
/// A node that learns of more members at once is catching up, and does not pass them on.
const CATCH_UP_THRESHOLD: usize = 64;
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

/// Orders timers by their deadline, and those with the same deadline by their creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimerKey {
    deadline: Duration,
    sequence: u64,
}

/// Buffers foca's outputs and timers.
#[derive(Debug, Default)]
struct FocaRuntime {
    out: VecDeque<Output>,
    /// The ids of the living members, sorted for binary search. foca itself can only search linearly.
    living: Vec<NodeId>,
    timers: BTreeMap<TimerKey, Timer<Member>>,
    timer_sequence: u64,
    /// SWIM's clock, which excludes the time during which this node stalled.
    now: Duration,
    delays: DelayEstimator,
    probe: Option<Probe>,
}

/// The current probe, until it is answered.
#[derive(Debug)]
struct Probe {
    node: NodeId,
    number: ProbeNumber,
    allowance: Allowance,
    /// The keys of its timers, each with the time that was added.
    timers: Vec<(TimerKey, Duration)>,
}

impl FocaRuntime {
    /// Records the answer to a probe, and takes the extra time off its timers again, so that a distant member
    /// does not delay the probes of the others.
    fn on_ack(&mut self, node: NodeId, number: ProbeNumber) {
        self.delays.on_ack(node, number);
        let Some(probe) = self.probe.take_if(|probe| probe.node == node && probe.number == number) else {
            return;
        };

        for (key, extra) in probe.timers {
            if let Some(timer) = self.timers.remove(&key) {
                // An overdue timer keeps its time, by which the next tick measures its lateness.
                let deadline = self.now.clamp(key.deadline - extra, key.deadline);
                self.timers.insert(TimerKey { deadline, ..key }, timer);
            }
        }
    }
}

impl Runtime<Member> for &mut FocaRuntime {
    fn notify(&mut self, notification: Notification<'_, Member>) {
        match notification {
            Notification::MemberUp(member) => {
                if let Err(index) = self.living.binary_search(&member.node) {
                    self.living.insert(index, member.node);
                }
                self.out.push_back(Output::Up(*member));
            }
            Notification::MemberDown(member) => {
                self.living.retain(|node| *node != member.node);
                self.out.push_back(Output::Down(*member));
            }
            Notification::Rejoin(member) => self.out.push_back(Output::Rejoined(*member)),
            // A live member's new generation needs no event. The other notifications concern only this node.
            _ => {}
        }
    }

    fn send_to(&mut self, to: Member, data: &[u8]) {
        // foca does not report its probes, so they are read from the outgoing messages.
        if let Ok(Message::Ping(number)) = codec::Codec.decode_header(data).map(|header| header.message) {
            self.delays.on_probe_sent(to.node, number);
            self.probe = Some(Probe {
                node: to.node,
                number,
                allowance: self.delays.allowance(to.node),
                timers: Vec::new(),
            });
        }
        self.out.push_back(Output::Send {
            to,
            bytes: data.to_vec(),
        });
    }

    /// Starts a timer. Those that lead to a member's death are lengthened by its [`Allowance`].
    fn submit_after(&mut self, event: Timer<Member>, after: Duration) {
        let extra = match (&event, &self.probe) {
            (Timer::SendIndirectProbe { .. }, Some(probe)) => probe.allowance.direct_answer(),
            (Timer::ProbeRandomMember(_), Some(probe)) => probe.allowance.probe(),
            (Timer::ChangeSuspectToDown { member_id, .. }, _) => self.delays.allowance(member_id.node).suspicion(),
            _ => Duration::ZERO,
        };

        self.timer_sequence += 1;
        let key = TimerKey {
            deadline: self.now + after + extra,
            sequence: self.timer_sequence,
        };
        let belongs_to_probe = matches!(event, Timer::SendIndirectProbe { .. } | Timer::ProbeRandomMember(_));
        if belongs_to_probe && let Some(probe) = &mut self.probe {
            probe.timers.push((key, extra));
        }
        self.timers.insert(key, event);
    }
}

/// The SWIM state of this node. Times are counted from any fixed moment.
pub struct Membership {
    foca: Foca<Member, codec::Codec, StdRng, NoCustomBroadcast>,
    runtime: FocaRuntime,
    /// Total time that this node stalled, subtracted from every timestamp.
    total_stall: Duration,
    is_removed: Box<dyn Fn(NodeId) -> bool + Send + Sync>,
}

impl std::fmt::Debug for Membership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Membership")
            .field("me", self.foca.identity())
            .field("members", &self.foca.num_members())
            .finish_non_exhaustive()
    }
}

fn non_zero(count: usize) -> NonZeroUsize {
    NonZeroUsize::new(count).unwrap_or(NonZeroUsize::MIN)
}

fn swim_config() -> foca::Config {
    foca::Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: non_zero(3),
        max_transmissions: NonZeroU8::new(10).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: SUSPICION_TIMEOUT,
        // Only bounds the memory for long-gone members. Generations distinguish live from dead.
        remove_down_after: Some(Duration::from_secs(3600)),
        max_packet_size: non_zero(MAX_MESSAGE),
        notify_down_members: true,
        periodic_announce: Some(PeriodicParams {
            frequency: Duration::from_secs(30),
            num_members: non_zero(1),
        }),
        periodic_announce_to_down_members: Some(PeriodicParams {
            frequency: Duration::from_secs(5),
            num_members: non_zero(2),
        }),
        periodic_gossip: Some(PeriodicParams {
            frequency: Duration::from_millis(200),
            num_members: non_zero(3),
        }),
    }
}

impl Membership {
    /// Creates the state of a node that knows no other member yet. `seed` feeds its random choices.
    pub fn new(me: Member, seed: u64) -> Self {
        Membership {
            foca: Foca::new(me, swim_config(), StdRng::seed_from_u64(seed), codec::Codec),
            runtime: FocaRuntime::default(),
            total_stall: Duration::ZERO,
            is_removed: Box::new(|_| false),
        }
    }

    pub fn me(&self) -> Member {
        *self.foca.identity()
    }

    /// Rejects and stops probing the nodes that match `is_removed`.
    ///
    /// Nodes not yet in the log stay accepted: they hold the cluster's key, and their rows and votes count only once
    /// the log lists them.
    pub fn refuse_removed(&mut self, now: Duration, is_removed: impl Fn(NodeId) -> bool + Send + Sync + 'static) {
        self.advance_clock(now);
        self.runtime.delays.forget(&is_removed);
        self.is_removed = Box::new(is_removed);

        let gone: Vec<_> = self
            .foca
            .iter_members()
            .filter(|member| (self.is_removed)(member.id().node))
            .map(|member| foca::Member::new(*member.id(), member.incarnation(), State::Down))
            .collect();
        let broadcast = true;
        // Fails only when a member cannot be encoded, and the codec writes into a growing buffer.
        let _ = self.foca.apply_many(gone.into_iter(), broadcast, &mut self.runtime);
    }

    /// Advances the clock. Discounts a stall longer than [`STALL_THRESHOLD`], so that it uses up no timer.
    /// The first event after a stall is usually a datagram, not a tick.
    fn advance_clock(&mut self, now: Duration) {
        let late = self.overdue(now);
        if late > STALL_THRESHOLD {
            self.total_stall += late;
            self.runtime.delays.record_lateness(late);
        }
        self.runtime.now = self.runtime.now.max(now.saturating_sub(self.total_stall));
        self.runtime.delays.advance(self.runtime.now);
    }

    /// Returns how late the earliest timer is. Ignores the gossip timer, which is delayed on purpose when idle.
    fn overdue(&self, now: Duration) -> Duration {
        let due = self.earliest_timer(|timer| !matches!(timer, Timer::PeriodicGossip(_)));
        now.saturating_sub(due.unwrap_or(now))
    }

    /// Processes a decrypted SWIM message from a peer.
    pub fn handle_data(&mut self, now: Duration, bytes: &[u8]) -> Result<(), MembershipError> {
        self.advance_clock(now);
        let header = codec::Codec
            .decode_header(bytes)
            .map_err(|e| MembershipError::Message(foca::Error::Decode(Box::new(e))))?;
        if (self.is_removed)(header.src.node) {
            return Err(MembershipError::Removed(header.src.node));
        }

        if let Message::Ack(number) = header.message {
            self.runtime.on_ack(header.src.node, number);
        }
        self.foca
            .handle_data(bytes, &mut self.runtime)
            .map_err(MembershipError::Message)
    }

    /// Returns when [`Membership::tick`] is due, or `None` if no timer runs.
    pub fn next_timer(&self) -> Option<Duration> {
        // With nothing to gossip, that timer needs no wake-up. It runs with the next timer, or once there is an update.
        let has_updates = self.foca.updates_backlog() > 0;
        self.earliest_timer(|timer| has_updates || !matches!(timer, Timer::PeriodicGossip(_)))
    }

    fn earliest_timer(&self, filter: impl Fn(&Timer<Member>) -> bool) -> Option<Duration> {
        let mut timers = self.runtime.timers.iter();
        let (key, _) = timers.find(|(_, timer)| filter(timer))?;
        Some(key.deadline + self.total_stall)
    }

    /// Runs due timers.
    pub fn tick(&mut self, now: Duration) {
        self.advance_clock(now);
        let late = self.overdue(now);
        self.runtime.delays.record_lateness(late);

        while let Some(first) = self.runtime.timers.first_entry()
            && first.key().deadline <= self.runtime.now
        {
            let event = first.remove();
            if self.is_refuted(&event) {
                continue;
            }

            let begins_probe = matches!(event, Timer::ProbeRandomMember(_));
            // An incomplete probe cycle (after a pause) heals itself; nothing else can fail here.
            let _ = self.foca.handle_timer(event, &mut self.runtime);
            if begins_probe {
                self.ping_suspects();
            }
        }
    }

    /// Tells each member that this node suspects, and asks for an answer. Random gossip alone may fail to carry the
    /// suspicion there, or the refutation back.
    fn ping_suspects(&mut self) {
        let mut suspects = BTreeMap::new();
        for timer in self.runtime.timers.values().filter(|timer| !self.is_refuted(timer)) {
            if let Timer::ChangeSuspectToDown {
                member_id, incarnation, ..
            } = timer
            {
                suspects.insert(*member_id, *incarnation);
            }
        }

        // Far from the numbers in use, so that the answer is not taken for that of a probe.
        let number = self
            .runtime
            .probe
            .as_ref()
            .map_or(0, |probe| probe.number.wrapping_add(128));
        for (to, incarnation) in suspects {
            if let Ok(bytes) = codec::ping_with_suspicion(self.me(), to, incarnation, number) {
                self.runtime.out.push_back(Output::Send { to, bytes });
            }
        }
    }

    /// Whether `timer` ends a suspicion that its member has since refuted. Such a timer must be dropped, because
    /// foca would still tell the member that it is dead.
    fn is_refuted(&self, timer: &Timer<Member>) -> bool {
        let Timer::ChangeSuspectToDown {
            member_id, incarnation, ..
        } = timer
        else {
            return false;
        };
        self.foca
            .iter_members()
            .any(|member| member.id() == member_id && member.incarnation() != *incarnation)
    }

    pub fn ping_limits(&self, node: NodeId) -> PingLimits {
        self.runtime.delays.allowance(node).ping()
    }

    /// Takes the next action for the caller. Call it until it returns `None` after each input.
    pub fn poll(&mut self) -> Option<Output> {
        self.runtime.out.pop_front()
    }

    /// Announces a new address under a new generation, which the caller must persist.
    pub fn change_address(&mut self, now: Duration, addr: SocketAddr) -> Member {
        self.advance_clock(now);
        let me = self.me();
        let new = Member {
            generation: me.generation.saturating_add(1),
            addr,
            ..me
        };
        // Fails only when nothing changes, or a member cannot be encoded.
        let _ = self.foca.change_identity(new, &mut self.runtime);

        // foca resumes probing only once a peer has answered the new identity.
        let living: Vec<Member> = self.living().take(MAX_MOVE_ANNOUNCEMENTS).collect();
        for member in living {
            let _ = self.foca.announce(member, &mut self.runtime);
        }
        self.me()
    }

    /// Introduces this node to a member and asks for others. Only the node id in `to` must be correct.
    pub fn announce(&mut self, now: Duration, to: Member) {
        self.advance_clock(now);
        // A failure equals a lost datagram, which the periodic announcements make up for.
        let _ = self.foca.announce(to, &mut self.runtime);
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
        self.advance_clock(now);
        let known = BTreeMap::from_iter(
            self.foca
                .iter_membership_state()
                .map(|member| (member.id().node, MemberState::from(member))),
        );
        let states = states.iter().take(MAX_MEMBERS);
        let changed = Vec::from_iter(
            states
                .filter(|state| known.get(&state.member.node) != Some(state) && !(self.is_removed)(state.member.node)),
        );

        let broadcast = changed.len() <= CATCH_UP_THRESHOLD;
        // After a failure the members' digests still differ, so the next comparison brings these states again.
        let _ = self
            .foca
            .apply_many(changed.into_iter().map(Into::into), broadcast, &mut self.runtime);
    }

    /// The other members that SWIM considers alive or suspect.
    pub fn living(&self) -> impl Iterator<Item = Member> + '_ {
        self.foca.iter_members().map(|member| *member.id())
    }

    /// The ids of [`Membership::living`], sorted.
    pub fn living_ids(&self) -> &[NodeId] {
        &self.runtime.living
    }

    /// The other members that SWIM considers alive.
    pub fn unsuspected(&self) -> impl Iterator<Item = NodeId> + '_ {
        let alive = self.foca.iter_members().filter(|member| member.state() == State::Alive);
        alive.map(|member| member.id().node)
    }

    /// The other members that have left a probe unanswered, here or elsewhere, and have not refuted that yet.
    pub fn suspected(&self) -> impl Iterator<Item = NodeId> + '_ {
        let suspects = self
            .foca
            .iter_members()
            .filter(|member| member.state() == State::Suspect);
        suspects.map(|member| member.id().node)
    }

    /// Tells some members that this node goes for good.
    pub fn leave(&mut self, now: Duration) {
        self.advance_clock(now);
        // Without this notice, the members find out through their probes.
        let _ = self.foca.leave_cluster(&mut self.runtime);
    }
}
