//! A manager's log, Raft and state machine, combined without a clock, thread or socket.
//!
//! The caller passes any number of inputs to `RaftNode::handle`, then calls `RaftNode::process_ready`. The inputs share
//! one durable write per round of Raft. Outputs must be handled in order: only messages that may precede the write come
//! out before it. `RaftNode::next` says when to tick.
//!
//! The same inputs and disk give the same outputs. netd and the simulator drive this same code.
//!
//! ```text
//! handle(Propose) -> process_ready: Send(Append), write + fsync .. handle(Message) -> committed -> apply -> Answer
//! ```
//!
//! # Rules beside the library
//!
//! This module and `peer` add these rules to `raft` 0.7:
//!
//! - The commit index is part of each record, and is durable when the members change. Otherwise a restarted founder
//!   could lead alone, or a power cut could bring removed voters back.
//! - A leader that is no longer a voter steps down at once, where the library would panic.
//! - Any leader ends a joint configuration, and not only the one that has entered it.
//! - A request to stand for election waits for the entries before it.
//! - A change of members that the library would silently drop is refused with an error.

mod members;
mod pace;
mod pending_requests;
mod ready;
mod salvage;
#[cfg(test)]
mod tests;
mod types;

use std::{
    collections::BTreeMap,
    sync::{Arc, RwLock, RwLockReadGuard},
    time::Duration,
};

use cluster::state::{FOUNDER, State};
use netd_util::{
    Backoff, IgnorePoison,
    fault_injection::{self, Mutant},
};

use crate::{
    log::{self, Disk, Log},
    peer::{self, Conf, HardState, MessageKind, RaftError, RaftPeer, Ready, Snapshot, Start},
};
pub use members::MAX_LAG;
use pace::Pace;
pub use pace::{ELECTION_TICKS, HEARTBEAT, MAX_TICK, MIN_TICK};
use pending_requests::{LogClock, PendingRequests};
pub use salvage::salvage;
pub use types::{Input, Limits, MemberStatus, Options, Output, RaftNodeError, RequestError, Status};

/// Timeout of a snapshot transfer whose result is never reported.
const SNAPSHOT_TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
/// Retry delay for a snapshot after a full disk.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Retry delays for a write after a full disk. The first ones are short, so that a brief shortage costs no election.
const WRITE_RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));

/// One manager's log, Raft peer and state machine.
pub struct RaftNode<D> {
    peer: RaftPeer,
    log: Log<D>,
    /// Other threads read it; only this type writes it.
    state: Arc<RwLock<State>>,
    limits: Limits,
    pace: Pace,
    pending: PendingRequests,
    next_tick: Duration,
    next_heartbeat: Duration,
    /// The clock that stamps proposals.
    clock: LogClock,
    /// The term in which this node led at the last check.
    leading_term: Option<u64>,
    /// When another manager was last heard.
    last_heard: BTreeMap<u64, Duration>,
    /// Snapshots under way.
    snapshot_transfers: BTreeMap<u64, SnapshotTransfer>,
    entries_since_snapshot: u64,
    bytes_since_snapshot: usize,
    /// A write blocked by a full disk.
    stalled: Option<Stall>,
    /// When to retry a snapshot that failed on a full disk.
    retry_snapshot_at: Option<Duration>,
    failed: bool,
    /// For a planted fault: the state before the last command.
    #[cfg(feature = "mutants")]
    state_before_last_command: State,
}

/// A write that waits for room on the disk. Raft gets no input meanwhile.
struct Stall {
    ready: Ready,
    retry_at: Duration,
    backoff: Backoff,
    /// The term and Raft id of the newest leader whose messages were dropped.
    heard_leader: Option<(u64, u64)>,
}

/// A snapshot under way to another manager.
struct SnapshotTransfer {
    since: Duration,
    /// Whether it arrived, if that was reported during a stall.
    deferred_result: Option<bool>,
}

/// The result of `RaftNode::open`.
pub struct Opened<D> {
    pub manager: RaftNode<D>,
    /// Bytes discarded from a torn write, which was never acknowledged.
    pub cut: u64,
    /// The file name of a damaged snapshot that the log could do without.
    pub damaged_snapshot: Option<String>,
}

impl<D: Disk> RaftNode<D> {
    /// Creates the sole manager of a new cluster, which leads at once. `seed` is fresh entropy for nonces and election
    /// jitter.
    pub fn create(
        now: Duration,
        disk: D,
        key: &[u8; 32],
        seed: [u8; 32],
        options: Options,
    ) -> Result<RaftNode<D>, RaftNodeError> {
        RaftNode::create_empty(now, disk, key, seed, options, FOUNDER)
    }

    /// Creates an empty log under an assigned Raft id. The leader then adds it as a learner and fills it. Never use one
    /// id with a second empty log.
    pub fn join(
        now: Duration,
        disk: D,
        key: &[u8; 32],
        seed: [u8; 32],
        options: Options,
        id: u64,
    ) -> Result<RaftNode<D>, RaftNodeError> {
        if id == FOUNDER {
            return Err(RaftError::BadStart("the founder of a cluster cannot join it".into()).into());
        }
        RaftNode::create_empty(now, disk, key, seed, options, id)
    }

    fn create_empty(
        now: Duration,
        disk: D,
        key: &[u8; 32],
        seed: [u8; 32],
        options: Options,
        id: u64,
    ) -> Result<RaftNode<D>, RaftNodeError> {
        let conf = Conf::single(FOUNDER);
        let log_options = log::Options {
            owner: id,
            ..options.log
        };
        let log = Log::create(disk, key, seed, log_options, &conf)?;
        let start = Start {
            conf,
            ..Start::default()
        };
        RaftNode::start(now, log, start, seed, options.limits, id)
    }

    /// Creates a sole manager from a backup or a survivor's state; see [`State::recover_as_only_manager`]. The
    /// directory must be empty, and `id` unused.
    pub fn restore(
        now: Duration,
        disk: D,
        key: &[u8; 32],
        seed: [u8; 32],
        options: Options,
        id: u64,
        state: &State,
    ) -> Result<RaftNode<D>, RaftNodeError> {
        let conf = Conf::single(id);
        let log_options = log::Options {
            owner: id,
            ..options.log
        };
        let snapshot = Snapshot {
            index: state.applied(),
            term: 1,
            conf: conf.clone(),
            data: state.encode()?,
        };
        let hard = HardState {
            term: 1,
            vote: 0,
            commit: snapshot.index,
        };

        let mut log = Log::create(disk, key, seed, log_options, &conf)?;
        log.install(&snapshot, Some(hard))?;
        let start = Start {
            hard,
            conf,
            base: (snapshot.index, snapshot.term),
            entries: Vec::new(),
            snapshot: Some(Arc::new(snapshot)),
        };
        RaftNode::start(now, log, start, seed, options.limits, id)
    }

    /// Resumes from disk. Returns `None` if there is no log.
    pub fn open(
        now: Duration,
        disk: D,
        key: &[u8; 32],
        seed: [u8; 32],
        options: Options,
    ) -> Result<Option<Opened<D>>, RaftNodeError> {
        let Some((log, recovered)) = Log::open(disk, key, seed, options.log)? else {
            return Ok(None);
        };

        // A stored log may record no owner, and then has one voter.
        let id = match recovered.owner {
            0 => recovered.start.conf.voters.first().copied().unwrap_or(0),
            id => id,
        };
        let manager = RaftNode::start(now, log, recovered.start, seed, options.limits, id)?;
        Ok(Some(Opened {
            manager,
            cut: recovered.cut,
            damaged_snapshot: recovered.damaged_snapshot,
        }))
    }

    fn start(
        now: Duration,
        log: Log<D>,
        start: Start,
        seed: [u8; 32],
        limits: Limits,
        id: u64,
    ) -> Result<RaftNode<D>, RaftNodeError> {
        let state = match &start.snapshot {
            Some(snapshot) => State::decode(&snapshot.data)?,
            None => State::default(),
        };
        let options = peer::Options {
            id,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: 1,
            seed: u64::from_le_bytes(std::array::from_fn(|i| seed[i])),
        };

        let alone = start.conf.voters == [id] && start.conf.outgoing.is_empty();
        // Inverting the seed gives the ticks another random sequence than the election timeouts.
        let mut pace = Pace::new(!options.seed);
        let mut manager = RaftNode {
            peer: RaftPeer::new(&options, start)?,
            log,
            state: Arc::new(RwLock::new(state)),
            limits,
            pending: PendingRequests::default(),
            next_tick: now + pace.jittered_tick(),
            next_heartbeat: now + HEARTBEAT,
            pace,
            clock: LogClock::starting_at(0, now),
            leading_term: None,
            last_heard: BTreeMap::new(),
            snapshot_transfers: BTreeMap::new(),
            entries_since_snapshot: 0,
            bytes_since_snapshot: 0,
            stalled: None,
            retry_snapshot_at: None,
            failed: false,
            #[cfg(feature = "mutants")]
            state_before_last_command: State::default(),
        };

        if alone {
            // Nobody else could be elected: no need to wait for a timeout.
            manager.peer.campaign()?;
        }
        Ok(manager)
    }

    /// Raft id.
    pub fn id(&self) -> u64 {
        self.peer.id()
    }

    /// When [`Input::Tick`] is due.
    pub fn next(&self) -> Duration {
        if self.peer.is_leader() && !self.leads_alone() {
            self.next_tick.min(self.next_heartbeat)
        } else {
            self.next_tick
        }
    }

    /// The replicated state. Hold its lock only briefly, since that blocks applying entries.
    pub fn state(&self) -> Arc<RwLock<State>> {
        Arc::clone(&self.state)
    }

    /// Locks the replicated state for reading.
    pub fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().ignore_poison()
    }

    /// Sets when snapshots are made, from now on.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    pub fn disk(&self) -> &D {
        self.log.disk()
    }

    /// Exposes the Raft peer for invariant checks.
    pub fn peer(&self) -> &RaftPeer {
        &self.peer
    }

    /// Handles an input. An error only means that a message was rejected; nothing has changed.
    pub fn handle(&mut self, now: Duration, input: Input) -> Result<(), RaftError> {
        match input {
            Input::Tick => self.tick(now),
            Input::Message { from, message } => self.handle_message(now, from, &message),
            Input::Propose { request, command } => {
                self.propose(now, request, *command);
                Ok(())
            }
            Input::Read { id } => {
                self.queue_read(id);
                Ok(())
            }
            Input::Change { request, change, force } => {
                self.propose_change(now, request, &change, force);
                Ok(())
            }
            Input::Transfer { to } => {
                if !self.is_stalled() && self.peer.conf().voters.contains(&to) {
                    // A transfer has no answer. The caller watches the status for its result.
                    let _ = self.peer.transfer(to);
                }
                Ok(())
            }
            // During a stall the peer still awaits its write, and would refuse the report as busy.
            Input::Unreachable { .. } if self.is_stalled() => Ok(()),
            Input::Unreachable { id } => self.peer.unreachable(id),
            Input::SnapshotSent { id, arrived } => self.snapshot_sent(id, arrived),
            Input::RoundTrip { id, took } => {
                self.record_round_trip(id, took);
                Ok(())
            }
        }
    }

    /// Whether a write is waiting for disk space. The node accepts no input until then.
    pub fn is_stalled(&self) -> bool {
        self.stalled.is_some()
    }

    /// Whether this node leads, and waits for a majority to confirm some entries.
    pub fn has_round_under_way(&self) -> bool {
        self.peer.is_leader() && self.peer.last_index() > self.peer.commit()
    }

    /// Whether this node leads and has no followers.
    fn leads_alone(&self) -> bool {
        let conf = self.peer.conf();
        let alone = conf.voters == [self.peer.id()] && conf.learners.is_empty() && conf.outgoing.is_empty();
        alone && self.peer.is_leader()
    }

    /// Advances Raft's clock if a tick is due. Between ticks, sends the leader's heartbeats.
    fn tick(&mut self, now: Duration) -> Result<(), RaftError> {
        let is_tick_due = now >= self.next_tick;
        let is_heartbeat_due = now >= self.next_heartbeat;
        if !is_tick_due && !is_heartbeat_due {
            return Ok(());
        }

        if is_tick_due {
            // Do not catch up on ticks lost to a slow disk: they would look like a silent leader.
            let tick = if self.leads_alone() {
                MAX_TICK
            } else {
                self.pace.jittered_tick()
            };
            self.next_tick = now + tick;
        }
        self.next_heartbeat = now + HEARTBEAT;
        if self.is_stalled() {
            return Ok(());
        }

        self.settle_snapshots(now)?;
        if is_tick_due {
            self.peer.tick()
        } else {
            self.peer.ping()
        }
    }

    fn handle_message(&mut self, now: Duration, from: u64, message: &peer::Message) -> Result<(), RaftError> {
        let refused = |why| Err(RaftError::BadMessage { from, why });
        if message.from != from {
            return refused("it names another manager as its sender");
        }
        if self.read().is_raft_id_retired(from) && !fault_injection::on(Mutant::HearRemoved) {
            return refused("its sender was removed");
        }
        if let Some(stall) = &mut self.stalled {
            // Drop the message: nothing can be written, so nothing may be promised. But note who leads, so that
            // clients' changes can be passed on. The others replace a stalled leader within an election timeout.
            let known_term = stall.heard_leader.map_or(self.peer.term(), |(term, _)| term);
            if message.kind == MessageKind::Heartbeat && message.term >= known_term {
                stall.heard_leader = Some((message.term, from));
                self.pending.fail_all(Some(from));
            }
            return Ok(());
        }

        self.peer.handle(message)?;
        if self.peer.conf().contains(from) {
            self.last_heard.insert(from, now);
        }
        Ok(())
    }
}
