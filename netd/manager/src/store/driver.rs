//! The Raft thread. It feeds requests and time to the core's `RaftNode`, sends its messages and answers callers.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, OnceLock, RwLock,
        atomic::{AtomicUsize, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use cluster::state::{Command, ConfChange, FOUNDER, RequestOutcome, State};
use model::{
    Intent,
    problem::{Cause, Problem},
};
use netd_raft::{
    log::Disk,
    node::{Input, Limits, MemberStatus, Options, Output, RaftNode, RaftNodeError, RequestError, Status},
    peer::{Conf, Message, MessageKind},
};
use netd_support::sync::watch;
use tokio::sync::oneshot;

use super::{
    ProposeError, StoreError,
    held_proposals::HeldProposals,
    stall_filter::{RaftSender, withhold_claims_while_stalled},
};

/// Maximum inputs that share one disk write.
pub(super) const MAX_BATCH: usize = 512;

pub(super) type ReplyTo<T> = oneshot::Sender<Result<T, ProposeError>>;

/// A request from a `Store` handle to the thread.
pub(super) enum StoreRequest {
    Propose {
        request: u128,
        command: Box<Command>,
        answer: ReplyTo<RequestOutcome>,
    },
    Read(ReplyTo<u64>),
    Change {
        change: ConfChange,
        force: bool,
        answer: ReplyTo<Conf>,
    },
    Input(Input),
    Message {
        message: Box<Message>,
        octets: usize,
    },
    Stop,
}

/// State shared between the thread and its handles.
pub(super) struct StoreShared {
    pub(super) state: Arc<RwLock<State>>,
    pub(super) intent: watch::Sender<Arc<Intent>>,
    pub(super) status: watch::Sender<Status>,
    /// Index of the last entry applied.
    pub(super) applied: watch::Sender<u64>,
    pub(super) fatal: watch::Sender<Option<String>>,
    /// Proposals that wait for the thread.
    pub(super) queued: AtomicUsize,
    /// Bytes of messages queued for the thread.
    pub(super) inbound: AtomicUsize,
    /// Describes the damage that was repaired when the log was opened.
    pub(super) repaired_damage: OnceLock<Problem>,
}

/// The state that the Raft thread owns: the node, and the callers that wait for its answers.
pub(super) struct StoreThread<D> {
    node: RaftNode<D>,
    shared: Arc<StoreShared>,
    transport: RaftSender,
    proposals: BTreeMap<u128, VecDeque<ReplyTo<RequestOutcome>>>,
    held: HeldProposals<StoreRequest>,
    reads: BTreeMap<u64, ReplyTo<u64>>,
    changes: BTreeMap<u128, ReplyTo<Conf>>,
    /// The last id assigned to a read or membership change.
    last_id: u64,
    started: Instant,
}

impl<D: Disk> StoreThread<D> {
    /// Creates a single-manager cluster. The first proposal must be the `init` command.
    pub(super) fn create(disk: D, key: &[u8; 32], transport: RaftSender) -> Result<StoreThread<D>, StoreError> {
        let node = RaftNode::create(Duration::ZERO, disk, key, random()?, Options::default())?;
        StoreThread::start(node, transport)
    }

    /// Creates an empty log, under a Raft id assigned by the existing managers.
    pub(super) fn join(disk: D, key: &[u8; 32], id: u64, transport: RaftSender) -> Result<StoreThread<D>, StoreError> {
        let node = RaftNode::join(Duration::ZERO, disk, key, random()?, Options::default(), id)?;
        StoreThread::start(node, transport)
    }

    /// Creates a log from a recovered state.
    pub(super) fn restore(disk: D, key: &[u8; 32], id: u64, state: &State) -> Result<(), StoreError> {
        RaftNode::restore(Duration::ZERO, disk, key, random()?, Options::default(), id, state)?;
        Ok(())
    }

    /// Resumes from disk. Returns `None` if there is no log.
    pub(super) fn open(disk: D, key: &[u8; 32], transport: RaftSender) -> Result<Option<StoreThread<D>>, StoreError> {
        let Some(found) = RaftNode::open(Duration::ZERO, disk, key, random()?, Options::default())? else {
            return Ok(None);
        };
        if found.cut > 0 {
            tracing::info!(
                octets = found.cut,
                "truncated an incomplete log write that was never acknowledged"
            );
        }

        let driver = StoreThread::start(found.manager, transport)?;
        if let Some(name) = found.damaged_snapshot {
            let notice = driver.shared.repaired_damage.get_or_init(|| {
                let message = format!(
                    "this manager's snapshot {name} was damaged, so netd has rebuilt the state from older files, \
                     without loss"
                );
                Problem::new(
                    message,
                    "check the disk (dmesg) and make a backup; a restart of netd ends this notice",
                )
                .caused_by(Cause::Disk)
            });
            tracing::error!("{notice}");
        }
        Ok(Some(driver))
    }

    fn start(node: RaftNode<D>, transport: RaftSender) -> Result<StoreThread<D>, StoreError> {
        let shared = StoreShared {
            state: node.state(),
            intent: watch::Sender::new(node.read().intent()),
            status: watch::Sender::new(Status::default()),
            applied: watch::Sender::new(0),
            fatal: watch::Sender::new(None),
            queued: AtomicUsize::new(0),
            inbound: AtomicUsize::new(0),
            repaired_damage: OnceLock::new(),
        };
        let mut driver = StoreThread {
            node,
            shared: Arc::new(shared),
            transport: withhold_claims_while_stalled(transport),
            proposals: BTreeMap::new(),
            held: HeldProposals::new(MAX_BATCH),
            reads: BTreeMap::new(),
            changes: BTreeMap::new(),
            last_id: 0,
            started: Instant::now(),
        };
        driver.process_ready()?;
        Ok(driver)
    }

    pub(super) fn shared(&self) -> Arc<StoreShared> {
        Arc::clone(&self.shared)
    }

    pub(super) fn read<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        f(&self.node.read())
    }

    /// Whether this manager joined an existing cluster.
    pub(super) fn joins(&self) -> bool {
        self.node.id() != FOUNDER
    }

    /// Runs until it is stopped, all handles are dropped, or a fatal error occurs.
    pub(super) fn run(mut self, requests: &Receiver<StoreRequest>) {
        if let Err(e) = self.serve(requests) {
            tracing::error!("this manager stops: {e}");
            self.shared.fatal.send_replace(Some(e.to_string()));
        }
    }

    fn serve(&mut self, requests: &Receiver<StoreRequest>) -> Result<(), RaftNodeError> {
        loop {
            let release_at = match self.held.deadline() {
                Some(deadline) if self.node.has_round_under_way() => deadline,
                Some(_) => Duration::ZERO,
                None => Duration::MAX,
            };
            let due = self.node.next().min(release_at);
            let first = match requests.recv_timeout(due.saturating_sub(self.now())) {
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
                first => first.ok(),
            };

            let mut node_has_work = self.now() >= due;
            for request in first.into_iter().chain(requests.try_iter()).take(MAX_BATCH) {
                match request {
                    StoreRequest::Stop => return Ok(()),
                    StoreRequest::Propose { .. } => {
                        self.held.push(request, self.now());
                        continue;
                    }
                    // These come from the transport, and may overtake proposals.
                    StoreRequest::Message { .. } | StoreRequest::Input(Input::RoundTrip { .. }) => {}
                    // A read, a change of the managers or a transfer keeps its place behind earlier proposals.
                    _ => self.release_proposals(),
                }
                self.accept(request);
                node_has_work = true;
            }

            let keeps_holding = self.node.has_round_under_way() && self.held.may_wait(self.now());
            if keeps_holding && !node_has_work {
                continue;
            }
            if !keeps_holding {
                self.release_proposals();
            }
            netd_liveness::watchdog::check_if_overdue();
            self.handle(Input::Tick);
            self.process_ready()?;
        }
    }

    fn release_proposals(&mut self) {
        for proposal in self.held.take() {
            self.accept(proposal);
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Passes a request to the node, and remembers where its answer must go.
    pub(super) fn accept(&mut self, request: StoreRequest) {
        match request {
            StoreRequest::Propose {
                request,
                command,
                answer,
            } => {
                self.shared.queued.fetch_sub(1, Ordering::Relaxed);
                self.proposals.entry(request).or_default().push_back(answer);
                self.handle(Input::Propose { request, command });
            }
            StoreRequest::Read(answer) => {
                self.last_id += 1;
                self.reads.insert(self.last_id, answer);
                self.handle(Input::Read { id: self.last_id });
            }
            StoreRequest::Change { change, force, answer } => {
                self.last_id += 1;
                let request = u128::from(self.last_id);
                self.changes.insert(request, answer);
                self.handle(Input::Change { request, change, force });
            }
            StoreRequest::Input(input) => self.handle(input),
            StoreRequest::Message { message, octets } => {
                self.shared.inbound.fetch_sub(octets, Ordering::Relaxed);
                // The transport has checked the sender against its certificate.
                let from = message.from;
                self.handle(Input::Message { from, message });
            }
            StoreRequest::Stop => {}
        }
    }

    fn handle(&mut self, input: Input) {
        let now = self.now();
        if let Err(e) = self.node.handle(now, input) {
            tracing::warn!("{e}");
        }
    }

    /// Advances Raft, publishes the state, then answers callers, so that they see their own writes. Commit notices to
    /// followers and notifications of subscribers come last, since no caller waits for them.
    pub(super) fn process_ready(&mut self) -> Result<(), RaftNodeError> {
        let mut answers = Vec::new();
        let mut commit_notices = Vec::new();
        let now = self.now();
        let transport = &mut self.transport;
        let result = self.node.process_ready(now, &mut |output| match output {
            Output::Send(message) if message.kind == MessageKind::Append && message.entries.is_empty() => {
                commit_notices.push(message)
            }
            Output::Send(message) => {
                // Preserve message order.
                commit_notices.drain(..).for_each(&mut *transport);
                transport(message);
            }
            answer => answers.push(answer),
        });

        let changed = self.publish();
        for answer in answers {
            self.answer(answer);
        }
        commit_notices.into_iter().for_each(&mut self.transport);
        self.notify_subscribers(changed);
        result
    }

    fn answer(&mut self, output: Output) {
        // The caller may have given up; the result stands regardless.
        match output {
            Output::Answer { request, answer } => {
                if let Some(callers) = self.proposals.get_mut(&request) {
                    if let Some(caller) = callers.pop_front() {
                        let _ = caller.send(answer.map_err(ProposeError::from));
                    }
                    if callers.is_empty() {
                        self.proposals.remove(&request);
                    }
                }
            }
            Output::Read { id, answer } => {
                if let Some(caller) = self.reads.remove(&id) {
                    let _ = caller.send(answer.map_err(ProposeError::from));
                }
            }
            Output::Changed { request, answer } => {
                if let Some(caller) = self.changes.remove(&request) {
                    let _ = caller.send(answer.map_err(ProposeError::from));
                }
            }
            Output::Send(_) => {}
        }
    }

    /// Makes the current state visible to handles. `notify_subscribers` notifies subscribers later.
    fn publish(&mut self) -> ChangedParts {
        let intent = self.read(State::intent);
        self.node.set_limits(Limits {
            entries: intent.settings.snapshot_interval,
            retain: intent.settings.log_retention,
            ..Limits::default()
        });

        let mut changed = ChangedParts::default();
        // These closures return `false`, which stores the value without waking subscribers.
        self.shared.intent.send_if_modified(|old| {
            changed.intent = old.revision != intent.revision;
            *old = intent;
            false
        });

        let status = self.node.status(self.now());
        let applied = status.applied;
        self.shared.status.send_if_modified(|old| {
            if (old.term, old.leader) != (status.term, status.leader) {
                tracing::info!(term = status.term, leader = ?status.leader, "leadership");
            }
            if old.conf != status.conf {
                tracing::info!(conf = ?status.conf, "the managers changed");
            }
            changed.status = is_notable_change(old, &status);
            *old = status;
            false
        });

        // Notify now, because these waiters have clients waiting on them.
        self.shared
            .applied
            .send_if_modified(|old| std::mem::replace(old, applied) != applied);
        changed
    }

    fn notify_subscribers(&self, changed: ChangedParts) {
        if changed.intent {
            self.shared.intent.send_modify(|_| {});
        }
        if changed.status {
            self.shared.status.send_modify(|_| {});
        }
    }
}

/// The changes that subscribers must be notified of.
#[derive(Default)]
struct ChangedParts {
    intent: bool,
    status: bool,
}

/// Whether the status changed in more than the voters' log progress.
fn is_notable_change(old: &Status, new: &Status) -> bool {
    let summary = |s: &Status| (s.id, s.term, s.leader, s.leads, s.disk_full, s.tick_ms);
    let member_summary = |member: &MemberStatus| {
        // A learner's progress decides its promotion. A voter's changes with every write.
        let progress = if member.voter { None } else { member.matched };
        (member.id, member.voter, member.heard, member.snapshot, progress)
    };
    summary(old) != summary(new)
        || old.conf != new.conf
        || !old
            .members
            .iter()
            .map(member_summary)
            .eq(new.members.iter().map(member_summary))
}

impl From<RequestError> for ProposeError {
    fn from(e: RequestError) -> ProposeError {
        match e {
            RequestError::NotLeader { .. } => ProposeError::NotLeader,
            RequestError::Codec(e) => e.into(),
            RequestError::Members { why, hint } => ProposeError::Refused(cluster::state::CommandRefusal::conflict(
                cluster::state::Cause::new("quorum", "cluster", "self"),
                why,
                hint,
            )),
            // Proposals are refused during a leadership transfer, but a retry will soon succeed.
            e @ (RequestError::Unknown { .. } | RequestError::Overloaded) => ProposeError::Unknown(e.to_string()),
            e @ RequestError::DiskFull => ProposeError::Unavailable(e.to_string()),
        }
    }
}

/// Random bytes from the kernel.
pub(super) fn random<const N: usize>() -> Result<[u8; N], StoreError> {
    use ring::rand::{SecureRandom, SystemRandom};
    let mut out = [0; N];
    SystemRandom::new().fill(&mut out).map_err(|_| StoreError::Random)?;
    Ok(out)
}
