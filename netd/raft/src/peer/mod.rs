//! A sans-IO wrapper around `raft` 0.7. It adds our own types, checks that prevent the library's panics, and seeded
//! election jitter.
//!
//! The caller ticks it, delivers messages, writes what `RaftPeer::ready` returns, and confirms with
//! `RaftPeer::persisted`.
//!
//! Each `fault_injection::on` guards a deliberate bug, which the simulator turns on to prove that it finds it.

mod convert;
mod memory_log;
mod message;
mod message_check;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use cluster::state::ConfChange;
use netd_util::fault_injection::{self, Mutant};
use raft::{RawNode, StateRole};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use memory_log::MemoryLog;
pub use message::{Conf, Entry, EntryBody, HardState, Message, MessageError, MessageKind, Snapshot};
pub use status::{Progress, RaftStatus};

/// Settings of a [`RaftPeer`].
#[derive(Debug, Clone)]
pub struct Options {
    /// This node's id, from 1.
    pub id: u64,
    /// The election timeout is random, between this and twice this.
    pub election_ticks: usize,
    /// Heartbeat interval.
    pub heartbeat_ticks: usize,
    /// Seed of the election jitter.
    pub seed: u64,
}

/// The state recovered from disk.
#[derive(Debug, Clone, Default)]
pub struct Start {
    /// Term, vote, commit.
    pub hard: HardState,
    /// The membership as of the snapshot, or at the start of the log.
    pub conf: Conf,
    /// Index and term of the entry before the first.
    pub base: (u64, u64),
    /// Entries, contiguous.
    pub entries: Vec<Entry>,
    /// The newest snapshot, from which the state machine starts.
    pub snapshot: Option<Arc<Snapshot>>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RaftError {
    /// Another node leads, or nobody does.
    #[error("this manager does not lead; hint: ask the leader")]
    NotLeader {
        /// The leader's Raft id, if known.
        leader: Option<u64>,
    },
    /// Too many entries are uncommitted.
    #[error("too many changes wait for a majority of the managers; try: netctl cluster members")]
    Overloaded,
    /// A message that no correct manager sends.
    #[error("a message from the manager with Raft id {from} was refused: {why}; hint: the same netd on all managers")]
    BadMessage { from: u64, why: &'static str },
    /// The state on disk is inconsistent.
    #[error(
        "the log cannot be used: {0}; hint: if other managers still have a majority, move this log's directory aside, and start netd again"
    )]
    BadStart(String),
    /// A `Ready` is being written. Call `RaftPeer::persisted` first.
    #[error("a write is under way; hint: repeat it when that has ended")]
    Busy,
    /// The library returned an error.
    #[error("Raft refused: {0}; try: netctl cluster members")]
    Refused(String),
}

/// Work for the caller, in this order:
///
/// 1. Send `messages`.
/// 2. Write `snapshot`, `entries` and `hard`, durably if `must_sync`.
/// 3. Load `snapshot` into the state machine.
/// 4. Call `RaftPeer::persisted`.
/// 5. Apply `committed`, then the entries that `persisted` returned.
/// 6. Call `RaftPeer::applied`.
#[derive(Debug, Default)]
pub struct Ready {
    /// May be sent before the write.
    pub messages: Vec<Message>,
    /// A leader's snapshot replaces all that was before.
    pub snapshot: Option<Snapshot>,
    /// Entries to write, replacing any at the same or a later index.
    pub entries: Vec<Entry>,
    /// Hard state to write.
    pub hard: Option<HardState>,
    /// Whether the write must be durable: else only the commit index changed, which may be lost.
    pub must_sync: bool,
    /// Entries to apply.
    pub committed: Vec<Entry>,
    /// Reads that may be answered once the index is applied.
    pub reads: Vec<(u64, Vec<u8>)>,
}

/// Work that follows a completed write.
#[derive(Debug, Default)]
pub struct After {
    /// To be sent now.
    pub messages: Vec<Message>,
    /// Entries to apply.
    pub committed: Vec<Entry>,
}

/// Maximum bytes of entries in one message.
const MAX_MESSAGE: u64 = 1 << 20;
/// Maximum messages in flight to one follower.
const MAX_INFLIGHT: usize = 256;
/// Maximum uncommitted bytes. Further proposals are refused as overload.
const MAX_UNCOMMITTED: u64 = 64 << 20;

/// A voter or learner.
pub struct RaftPeer {
    node: RawNode<MemoryLog>,
    id: u64,
    jitter: StdRng,
    election_ticks: usize,
    /// The current election timeout, in ticks.
    timeout: usize,
    /// Term, role and leader when the timeout was drawn.
    drawn_at: (u64, StateRole, u64),
    /// The `Ready` that the caller is writing. Most calls fail with [`RaftError::Busy`] meanwhile.
    writing: Option<raft::Ready>,
    /// A `TimeoutNow` deferred until the entries before it are written.
    deferred_timeout_now: Option<Message>,
}

impl RaftPeer {
    /// Resumes from disk. `ready` then yields the committed entries after the snapshot.
    pub fn new(options: &Options, start: Start) -> Result<RaftPeer, RaftError> {
        check_start(options, &start)?;
        let applied = start.snapshot.as_ref().map_or(start.base.0, |snapshot| snapshot.index);
        let config = raft::Config {
            id: options.id,
            election_tick: options.election_ticks,
            heartbeat_tick: options.heartbeat_ticks,
            applied,
            max_size_per_msg: MAX_MESSAGE,
            max_inflight_msgs: MAX_INFLIGHT,
            check_quorum: true,
            pre_vote: true,
            // Must stay off: raft 0.7.0 joins entries to a waiting empty append at another index (`try_batching`).
            batch_append: false,
            max_uncommitted_size: MAX_UNCOMMITTED,
            ..raft::Config::default()
        };

        let entries = start.entries.iter().map(convert::entry_to_pb).collect();
        let mut hard = start.hard;
        if fault_injection::on(Mutant::ForgetVote) {
            hard.vote = 0;
        }
        // A snapshot is committed by definition, also when the crash came before the hard state that says so.
        hard.commit = hard.commit.max(applied);
        if let Some(snapshot) = &start.snapshot {
            hard.term = hard.term.max(snapshot.term);
        }

        let memory = MemoryLog::new(hard, start.conf, start.base, entries, start.snapshot);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, memory, &logger).map_err(|e| RaftError::BadStart(e.to_string()))?;
        let mut peer = RaftPeer {
            node,
            id: options.id,
            jitter: StdRng::seed_from_u64(options.seed),
            election_ticks: options.election_ticks,
            timeout: 0,
            drawn_at: (0, StateRole::Follower, 0),
            writing: None,
            deferred_timeout_now: None,
        };
        peer.draw_election_timeout();
        Ok(peer)
    }

    /// Advances Raft's clock by one tick. A follower with unwritten entries skips it, since a tick may start an
    /// election; see `has_unwritten`.
    pub fn tick(&mut self) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        if !self.has_unwritten() {
            self.node.tick();
            self.override_election_timeout();
        }
        Ok(())
    }

    /// Sends a heartbeat now. Does nothing unless this node leads.
    pub fn ping(&mut self) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        self.node.ping();
        Ok(())
    }

    /// Starts an election now, as a sole voter does at startup.
    pub fn campaign(&mut self) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        if self.has_unwritten() {
            return Err(RaftError::Busy);
        }
        let result = self.node.campaign();
        self.override_election_timeout();
        result.map_err(|e| RaftError::Refused(e.to_string()))
    }

    /// Handles a message whose sender the caller has authenticated. An invalid message is refused without effect.
    pub fn handle(&mut self, message: &Message) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        self.validate(message).map_err(|why| RaftError::BadMessage {
            from: message.from,
            why,
        })?;

        let log = &self.node.raft.raft_log;
        match message.kind {
            // Votes are requested only after the write, so this reply cannot be for us. Drop it.
            MessageKind::VoteReply | MessageKind::PreVoteReply if self.has_unwritten() => return Ok(()),
            // Defer this: an unapplied membership change in the preceding entries would block the campaign.
            MessageKind::TimeoutNow if self.has_unwritten() || log.committed > log.applied() => {
                self.deferred_timeout_now = Some(message.clone());
                return Ok(());
            }
            _ => {}
        }

        let converted = convert::message_to_pb(message).ok_or(RaftError::BadMessage {
            from: message.from,
            why: "unknown kind",
        })?;
        let result = self.node.step(converted);
        if message.kind == MessageKind::VoteReply && !message.reject && fault_injection::on(Mutant::CountVotesTwice) {
            self.count_again(message);
        }
        self.override_election_timeout();

        match result {
            // An answer from a member that was removed meanwhile, or to a proposal that is long gone.
            Ok(()) | Err(raft::Error::StepPeerNotFound | raft::Error::ProposalDropped) => Ok(()),
            Err(e) => Err(RaftError::Refused(e.to_string())),
        }
    }

    /// Proposes a command. It takes effect only when it returns as a committed entry, which a leader change may
    /// prevent.
    pub fn propose(&mut self, command: Vec<u8>) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        self.ensure_leader()?;
        self.ensure_not_transferring()?;
        self.node.propose(Vec::new(), command).map_err(|e| match e {
            raft::Error::ProposalDropped => RaftError::Overloaded,
            e => RaftError::Refused(e.to_string()),
        })
    }

    /// Proposes a change of voters; one at a time. Without steps it leaves a joint configuration. Returns the index
    /// that its entry has.
    pub fn propose_conf(&mut self, change: &ConfChange) -> Result<u64, RaftError> {
        self.ensure_not_writing()?;
        self.ensure_leader()?;
        self.ensure_not_transferring()?;

        // A joint configuration accepts only the change that leaves it, and no other accepts that change. The
        // library would silently replace an unfitting or overlapping change with an empty entry.
        let is_joint = !self.conf().outgoing.is_empty();
        let leaves_joint = change.steps.is_empty();
        if self.has_pending_conf_change() || is_joint != leaves_joint {
            return Err(RaftError::Refused("another change of the managers is under way".into()));
        }

        let context =
            convert::conf_context(change).ok_or_else(|| RaftError::Refused("the change cannot be encoded".into()))?;
        self.node
            .propose_conf_change(context, convert::conf_change(change))
            .map_err(|e| RaftError::Refused(e.to_string()))?;
        Ok(self.node.raft.raft_log.last_index())
    }

    /// Hands leadership to another voter.
    pub fn transfer(&mut self, to: u64) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        self.ensure_leader()?;
        self.node.transfer_leader(to);
        self.override_election_timeout();
        Ok(())
    }

    /// Steps down and asks `successor` to campaign. A leader that is no longer a voter must do so at once, or the
    /// library panics.
    pub fn step_down(&mut self, successor: Option<u64>) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        self.ensure_leader()?;
        let raft = &mut self.node.raft;
        if let Some(to) = successor {
            raft.send_timeout_now(to);
        }
        raft.become_follower(raft.term, 0);
        self.override_election_timeout();
        Ok(())
    }

    /// Asks for the index that a linearizable read must wait for; it comes back in [`Ready::reads`] with `context`.
    pub fn read(&mut self, context: Vec<u8>) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        self.node.read_index(context);
        Ok(())
    }

    /// Reports that a message to `id` could not be sent.
    pub fn unreachable(&mut self, id: u64) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        self.node.report_unreachable(id);
        Ok(())
    }

    /// Reports whether a snapshot arrived.
    pub fn snapshot_sent(&mut self, id: u64, arrived: bool) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        let status = match arrived {
            true => raft::SnapshotStatus::Finish,
            false => raft::SnapshotStatus::Failure,
        };
        self.node.report_snapshot(id, status);
        Ok(())
    }

    /// Returns pending work, if any. The next call must then be `persisted`.
    pub fn ready(&mut self) -> Result<Option<Ready>, RaftError> {
        self.ensure_not_writing()?;
        if let Some(message) = self.deferred_timeout_now.take() {
            // Everything is now written and applied. A message from a past term is ignored.
            let _ = self.handle(&message);
        }
        if !self.node.has_ready() {
            return Ok(None);
        }

        let mut ready = self.node.ready();
        let early = match fault_injection::on(Mutant::SpeakBeforeWrite) {
            true => ready.take_persisted_messages(),
            false => Vec::new(),
        };

        let hard = match ready.hs() {
            Some(hard) => Some(convert::hard_from_pb(hard)),
            // The library reports a commit index only once. Store it with every batch of entries, or a restarted leader
            // would not know the voters.
            None if !ready.entries().is_empty() => Some(self.node.store().hard),
            None => None,
        };
        let out = Ready {
            messages: convert_messages(ready.take_messages().into_iter().chain(early).collect()),
            snapshot: convert::snapshot_from_pb(ready.snapshot().clone()),
            entries: convert_entries(ready.entries().clone())?,
            hard,
            must_sync: ready.must_sync(),
            committed: convert_entries(ready.take_committed_entries())?,
            reads: ready
                .take_read_states()
                .into_iter()
                .map(|s| (s.index, s.request_ctx))
                .collect(),
        };
        self.writing = Some(ready);
        Ok(Some(out))
    }

    /// Confirms that the last [`Ready`] is written, and synced if it required that.
    pub fn persisted(&mut self) -> Result<After, RaftError> {
        let Some(mut ready) = self.writing.take() else {
            return Ok(After::default());
        };
        let mut messages = convert_messages(ready.take_persisted_messages());

        let memory = self.node.mut_store();
        let mut restored = None;
        if let Some(snapshot) = convert::snapshot_from_pb(ready.snapshot().clone()) {
            restored = Some(snapshot.index);
            memory.install(snapshot);
        }
        if let Some(hard) = ready.hs() {
            memory.hard = convert::hard_from_pb(hard);
        }
        memory.append(ready.entries().clone());

        let mut light = self.node.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.node.mut_store().hard.commit = commit;
        }
        // The caller has loaded the snapshot, which counts as applying it.
        if let Some(index) = restored {
            self.node.advance_apply_to(index);
        }

        let committed = convert_entries(light.take_committed_entries())?;
        messages.extend(convert_messages(light.take_messages()));
        Ok(After { messages, committed })
    }

    /// Confirms that the state machine has applied `index`.
    pub fn applied(&mut self, index: u64) -> Result<(), RaftError> {
        self.ensure_not_writing()?;
        let log = &self.node.raft.raft_log;
        if index < log.applied() || index > log.committed.min(log.persisted) {
            return Err(RaftError::Refused(format!("entry {index} is not committed here")));
        }
        self.node.advance_apply_to(index);
        Ok(())
    }

    /// Applies a committed membership change along with its entry. Returns the new membership.
    pub fn apply_conf(&mut self, change: &ConfChange) -> Result<Conf, RaftError> {
        let conf = self
            .node
            .apply_conf_change(&convert::conf_change(change))
            .map(|c| convert::conf_from_pb(&c))
            .map_err(|e| RaftError::Refused(e.to_string()))?;
        self.node.mut_store().conf = conf.clone();
        self.override_election_timeout();
        Ok(conf)
    }

    /// Records a snapshot that the caller has written, and forgets the entries up to `compact`.
    pub fn snapshotted(&mut self, snapshot: Arc<Snapshot>, compact: u64) {
        let memory = self.node.mut_store();
        memory.keep(snapshot);
        memory.compact(compact);
    }

    /// Counts `bytes` of entries back from `index`, and returns the index of the newest entry that does not fit.
    pub fn last_index_beyond(&self, index: u64, bytes: usize) -> u64 {
        self.node.store().last_index_beyond(index, bytes)
    }

    /// Whether a member waits for a snapshot newer than the last: then the shell makes one.
    pub fn wants_snapshot(&self) -> bool {
        self.node.store().wanted.get()
    }

    /// Term of an entry that is still known.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.node.store().term_at(index)
    }

    /// The membership as of the last applied entry.
    pub fn conf(&self) -> &Conf {
        &self.node.store().conf
    }

    /// A planted fault: one vote counts for two voters.
    fn count_again(&mut self, message: &Message) {
        let voters = self.conf().voters.clone();
        let other = voters.into_iter().find(|v| *v != self.id && *v != message.from);
        if let Some(other) = other
            && let Some(mut copy) = convert::message_to_pb(message)
        {
            copy.from = other;
            let _ = self.node.step(copy);
        }
    }

    fn ensure_not_writing(&self) -> Result<(), RaftError> {
        match self.writing {
            Some(_) => Err(RaftError::Busy),
            None => Ok(()),
        }
    }

    /// Whether a follower has entries that are not written yet. It must not become leader then: the library panics.
    fn has_unwritten(&self) -> bool {
        let raft = &self.node.raft;
        raft.state != StateRole::Leader && raft.raft_log.last_index() != raft.raft_log.persisted
    }

    fn ensure_leader(&self) -> Result<(), RaftError> {
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader {
            return Ok(());
        }
        let leader = (raft.leader_id != 0).then_some(raft.leader_id);
        Err(RaftError::NotLeader { leader })
    }

    /// Fails during a leadership transfer, when proposals would be dropped.
    fn ensure_not_transferring(&self) -> Result<(), RaftError> {
        match self.node.raft.lead_transferee {
            Some(to) => Err(RaftError::NotLeader { leader: Some(to) }),
            None => Ok(()),
        }
    }

    /// Replaces the library's election timeout with a seeded one, to keep runs deterministic. The library redraws it
    /// from thread-local randomness whenever term, role or leader changes.
    fn override_election_timeout(&mut self) {
        let raft = &self.node.raft;
        if self.drawn_at != (raft.term, raft.state, raft.leader_id) {
            self.draw_election_timeout();
        } else {
            self.node.raft.set_randomized_election_timeout(self.timeout);
        }
    }

    fn draw_election_timeout(&mut self) {
        let range = self.election_ticks..2 * self.election_ticks;
        self.timeout = self.jitter.random_range(range);
        let raft = &mut self.node.raft;
        raft.set_randomized_election_timeout(self.timeout);
        self.drawn_at = (raft.term, raft.state, raft.leader_id);
    }
}

/// Converts the library's messages, and leaves out the kinds that are never sent to another node.
fn convert_messages(all: Vec<raft::eraftpb::Message>) -> Vec<Message> {
    all.into_iter().filter_map(convert::message_from_pb).collect()
}

fn convert_entries(all: Vec<raft::eraftpb::Entry>) -> Result<Vec<Entry>, RaftError> {
    convert::entries_from_pb(all).ok_or_else(|| RaftError::BadStart("an entry was not written by netd".into()))
}

/// Refuses settings that Raft cannot work with, and a recovered log that is inconsistent.
fn check_start(options: &Options, start: &Start) -> Result<(), RaftError> {
    let bad = |why: &str| Err(RaftError::BadStart(why.into()));
    if options.id == 0 || options.heartbeat_ticks == 0 {
        return bad("the id and the heartbeat must be at least 1");
    }
    if options.election_ticks <= options.heartbeat_ticks {
        return bad("an election must take longer than a heartbeat");
    }
    if !start.conf.is_sound() {
        return bad("its list of voters is inconsistent");
    }

    let (base_index, mut last_term) = start.base;
    let mut last_index = base_index;
    for entry in &start.entries {
        if entry.index != last_index + 1 || entry.term < last_term {
            return bad("its entries are not consecutive");
        }
        last_index = entry.index;
        last_term = entry.term;
    }

    if start.hard.commit > last_index {
        return bad("entries that were committed are missing");
    }
    if start.snapshot.is_none() && base_index > 0 {
        return bad("its first entries are missing and there is no snapshot");
    }
    if let Some(snapshot) = &start.snapshot
        && !(base_index..=last_index).contains(&snapshot.index)
    {
        return bad("there is a gap between its snapshot and its entries");
    }
    Ok(())
}
