//! Decides what a manager sends on one node's stream, and when it closes the stream. No IO and no clock.
//!
//! The session sends the node the gossip keys and each change of the *intent*, the cluster's desired state. It also
//! tells the node which version of its *rows* (the endpoints that it gossips) all other nodes have acknowledged.
//!
//! ```text
//! Opening -> Serving -> (closed)
//!               +-> Leaving -> (closed)     if the node was removed at its own request
//! ```

#[cfg(test)]
mod tests;

use std::{
    io::Error,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use cluster::redaction::{self, Edition};
use model::{
    error::ApiError,
    ids::NodeId,
    intent::{Intent, Role},
};
use netd_gossip::seal::GossipKey;
use netd_identity::{IdentityError, PeerId, admit_node_at};
use netd_rpc::{
    HANDSHAKE_TIMEOUT, Heartbeat,
    message::{ManagerReply, ManagerRequest, NodeAnswer, NodeReport, ToManager, ToNode},
    report_changes::ReportReceiver,
};

use crate::dispatcher::{backend::Leader, broadcast::IntentBroadcast, delta_history::DeltaPath};

/// Shortest time between two counts of the acknowledgements for a node's rows.
const ACK_INTERVAL: Duration = Duration::from_millis(100);
/// How long deltas for a manager are batched. It reads the log, and needs them only if Raft has left it out.
const MANAGER_BATCH: Duration = Duration::from_secs(1);

/// The clocks and the log at the moment of an event.
pub(super) struct SessionNow {
    pub(super) time: Instant,
    pub(super) wall: SystemTime,
    /// Decides membership. It may be newer than the last broadcast.
    pub(super) intent: Arc<Intent>,
}

/// A broadcast with its gossip keys.
pub(super) struct IntentUpdate {
    pub(super) broadcast: Arc<IntentBroadcast>,
    pub(super) keys: Result<Arc<[GossipKey]>, ApiError>,
}

/// An input of [`SessionMachine::handle`].
pub(super) enum SessionEvent {
    /// The first broadcast, and the stored deltas since the node's revision, if the history reaches back that far.
    Opened(IntentUpdate, Option<DeltaPath>),
    Broadcast(IntentUpdate),
    LeaderChanged(Leader),
    Received(ToManager),
    /// The dispatcher has a message for the node.
    Queued(ToNode),
    /// The result of [`SessionAction::Execute`].
    Executed(u64, Result<ManagerReply, ApiError>),
    /// Some node has acknowledged other rows of this node than before.
    AcksChanged,
    /// The result of [`SessionAction::CountAcks`]: the row version that all living nodes hold, and the newest that
    /// any holds.
    AcksCounted {
        by_all: Option<u64>,
        newest: u64,
    },
    Timer,
}

/// I/O for the caller to perform, in order.
pub(super) enum SessionAction {
    Send(ToNode),
    SendFrame(Arc<[u8]>),
    SendDelta {
        from: Arc<Intent>,
        to: Arc<IntentBroadcast>,
    },
    StoreReport(Box<NodeReport>),
    DeliverAnswer(u64, NodeAnswer),
    Execute(u64, ManagerRequest),
    CountAcks,
    Close(Error),
}

enum SessionPhase {
    Opening,
    Serving(Heartbeat),
    /// The node is no longer a member. Only replies still go out, up to the one that confirms its leave.
    Leaving {
        until: Instant,
        refusal: IdentityError,
    },
    Closed,
}

/// When the acknowledgements were last counted, or will be counted next.
enum AckCount {
    Idle { since: Instant },
    Due { at: Instant },
}

pub(super) struct SessionMachine {
    node: NodeId,
    /// `None`: the node is this process.
    peer: Option<PeerId>,
    phase: SessionPhase,
    hello_revision: u64,
    /// That of the node's intent.
    edition: Option<Edition>,
    sent_intent: Arc<Intent>,
    sent_keys: Arc<[GossipKey]>,
    sent_ack: Option<u64>,
    /// The newest broadcast that waits for [`MANAGER_BATCH`], and when it is due.
    batch: Option<(Instant, Arc<IntentBroadcast>)>,
    acks: AckCount,
    reports: ReportReceiver,
    asked_to_leave: bool,
    actions: Vec<SessionAction>,
}

impl SessionMachine {
    pub(super) fn new(
        now: Instant,
        node: NodeId,
        peer: Option<PeerId>,
        hello_revision: u64,
        edition: Option<Edition>,
    ) -> SessionMachine {
        SessionMachine {
            node,
            peer,
            phase: SessionPhase::Opening,
            hello_revision,
            edition,
            sent_intent: Arc::default(),
            sent_keys: Arc::new([]),
            sent_ack: None,
            batch: None,
            acks: AckCount::Due { at: now },
            reports: ReportReceiver::default(),
            asked_to_leave: false,
            actions: Vec::new(),
        }
    }

    /// Handles an event, and returns the actions that follow from it.
    pub(super) fn handle(&mut self, now: &SessionNow, event: SessionEvent) -> Vec<SessionAction> {
        match self.phase {
            SessionPhase::Opening | SessionPhase::Serving(_) => self.serve(now, event),
            SessionPhase::Leaving { .. } => self.finish_leave(now.time, event),
            SessionPhase::Closed => {}
        }
        std::mem::take(&mut self.actions)
    }

    /// Returns when [`SessionEvent::Timer`] is due, or `None` if the session is not open.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        match &self.phase {
            SessionPhase::Opening | SessionPhase::Closed => None,
            SessionPhase::Leaving { until, .. } => Some(*until),
            SessionPhase::Serving(heartbeat) => {
                let batch = self.batch.as_ref().map(|(at, _)| *at);
                [Some(heartbeat.next_timer()), batch, self.acks_due()]
                    .into_iter()
                    .flatten()
                    .min()
            }
        }
    }

    /// Whether only [`SessionEvent::Executed`] and [`SessionEvent::Timer`] still matter.
    pub(super) fn is_leaving(&self) -> bool {
        matches!(self.phase, SessionPhase::Leaving { .. })
    }

    /// When acknowledgements are counted next. Until then [`SessionEvent::AcksChanged`] has no effect.
    pub(super) fn acks_due(&self) -> Option<Instant> {
        match self.acks {
            AckCount::Due { at } => Some(at),
            AckCount::Idle { .. } => None,
        }
    }

    fn serve(&mut self, now: &SessionNow, event: SessionEvent) {
        match event {
            SessionEvent::Opened(update, missed) => self.open(now, update, missed),
            SessionEvent::Broadcast(update) => self.broadcast(now, update),
            SessionEvent::LeaderChanged(Leader::Other { node, addr }) => self.send(ToNode::Leader { node, addr }),
            SessionEvent::LeaderChanged(Leader::Me | Leader::Nobody) => {}
            SessionEvent::Received(message) => self.receive(now, message),
            SessionEvent::Queued(message) => self.send(message),
            SessionEvent::Executed(id, reply) => {
                if let Ok(ManagerReply::Certificate(issued)) = &reply {
                    self.adopt_certificate(&issued.certificate);
                }
                self.send(ToNode::Reply { id, reply });
            }
            SessionEvent::AcksChanged => {
                if let AckCount::Idle { since } = self.acks {
                    self.acks = AckCount::Due {
                        at: since + ACK_INTERVAL,
                    };
                }
            }
            SessionEvent::AcksCounted { by_all, newest } => self.acks_counted(now.time, by_all, newest),
            SessionEvent::Timer => self.handle_timer(now),
        }
    }

    /// Starts to serve, and brings the node up to date: by the stored deltas if possible, else by the whole intent.
    fn open(&mut self, now: &SessionNow, update: IntentUpdate, missed: Option<DeltaPath>) {
        if !self.enforce_membership(now) || !self.send_keys(update.keys) {
            return;
        }

        let intent = &update.broadcast.intent;
        self.phase = SessionPhase::Serving(Heartbeat::new(now.time, intent));
        if update.broadcast.edition() != self.edition {
            return self.send_intent(update.broadcast);
        }
        if intent.revision == self.hello_revision {
            self.sent_intent = intent.clone();
            return;
        }

        // The stored deltas may lead past the broadcast, but not to a revision at which the node is confined.
        let fits = |tip: &Intent| {
            tip.revision <= intent.revision || (self.edition.is_none() && !redaction::applies_to(tip, self.node))
        };
        if let Some((frames, tip)) = missed.filter(|(_, tip)| fits(tip)) {
            self.send_own_services(&Intent::default(), &update.broadcast);
            self.actions.extend(frames.into_iter().map(SessionAction::SendFrame));
            self.sent_intent = tip;
        }
        self.send_intent(update.broadcast);
    }

    /// Sends a new intent at once, or batches it if the node is a manager.
    fn broadcast(&mut self, now: &SessionNow, update: IntentUpdate) {
        if !self.enforce_membership(now) || !self.send_keys(update.keys) {
            return;
        }

        let intent = &update.broadcast.intent;
        if let SessionPhase::Serving(heartbeat) = &mut self.phase {
            heartbeat.configure(now.time, intent);
        }

        // A promotion or demotion is never delayed, so the node must be a manager in both intents.
        let is_manager = |intent: &Intent| {
            intent
                .nodes
                .get(&self.node)
                .is_some_and(|node| node.role == Role::Manager)
        };
        let batch = self.batch.take();
        if is_manager(intent) && is_manager(&self.sent_intent) {
            let at = batch.map_or(now.time + MANAGER_BATCH, |(at, _)| at);
            self.batch = Some((at, update.broadcast));
        } else {
            self.send_intent(update.broadcast);
        }
    }

    fn receive(&mut self, now: &SessionNow, message: ToManager) {
        // The node may have been removed since its last message.
        if !self.enforce_membership(now) {
            return;
        }
        let action = match message {
            ToManager::Report(report) => SessionAction::StoreReport(self.reports.receive(*report).into()),
            ToManager::ReportChanges(changes) => match self.reports.receive_changes(*changes) {
                Ok(report) => SessionAction::StoreReport(report.into()),
                Err(e) => return self.close(Error::other(e)),
            },
            ToManager::Answer { id, answer } => SessionAction::DeliverAnswer(id, answer),
            ToManager::Request { id, request } => {
                self.asked_to_leave |= matches!(request, ManagerRequest::Leave);
                SessionAction::Execute(id, request)
            }
            ToManager::Hello { .. } | ToManager::Ping | ToManager::Raft { .. } | ToManager::Http => return,
        };
        self.actions.push(action);
    }

    fn handle_timer(&mut self, now: &SessionNow) {
        if let SessionPhase::Serving(heartbeat) = &mut self.phase
            && heartbeat.tick(now.time)
        {
            // A certificate can expire on an idle stream.
            if !self.enforce_membership(now) {
                return;
            }
            self.send(ToNode::Ping);
        }

        if let Some((_, broadcast)) = self.batch.take_if(|(at, _)| *at <= now.time) {
            self.send_intent(broadcast);
        }

        if self.acks_due().is_some_and(|at| at <= now.time) {
            self.acks = AckCount::Idle { since: now.time };
            self.actions.push(SessionAction::CountAcks);
        }
    }

    fn acks_counted(&mut self, now: Instant, by_all: Option<u64>, newest: u64) {
        // Poll while a node lags: it may die, and no report announces that.
        self.acks = if newest > by_all.unwrap_or(0) {
            AckCount::Due { at: now + ACK_INTERVAL }
        } else {
            AckCount::Idle { since: now }
        };

        if let Some(version) = by_all
            && by_all != self.sent_ack
        {
            self.sent_ack = by_all;
            self.send(ToNode::Held { version });
        }
    }

    /// Passes on replies to a removed node, and closes after the one that confirms its leave, or after a timeout.
    fn finish_leave(&mut self, now: Instant, event: SessionEvent) {
        let SessionPhase::Leaving { until, .. } = &mut self.phase else {
            return;
        };
        let finished = match event {
            SessionEvent::Executed(id, reply) => {
                *until = now + HANDSHAKE_TIMEOUT;
                let left = matches!(reply, Ok(ManagerReply::Left));
                self.send(ToNode::Reply { id, reply });
                left
            }
            SessionEvent::Timer => *until <= now,
            _ => false,
        };

        if finished
            && let SessionPhase::Leaving { refusal, .. } = std::mem::replace(&mut self.phase, SessionPhase::Closed)
        {
            self.close(Error::other(refusal));
        }
    }

    /// Returns whether the node is still a member with a valid certificate. If not, the session stops serving.
    fn enforce_membership(&mut self, now: &SessionNow) -> bool {
        let Some(Err(refusal)) = self.peer.as_ref().map(|p| admit_node_at(&now.intent, p, now.wall)) else {
            return true;
        };
        if self.asked_to_leave {
            let until = now.time + HANDSHAKE_TIMEOUT;
            self.phase = SessionPhase::Leaving { until, refusal };
        } else {
            self.close(Error::other(refusal));
        }
        false
    }

    /// A certificate issued on this stream replaces the one from the handshake, so the stream outlives the old one.
    fn adopt_certificate(&mut self, pem: &str) {
        if let Some(peer) = &mut self.peer
            && let Ok(new) = PeerId::of_pem(pem)
            && (new.node, &new.key) == (peer.node, &peer.key)
        {
            *peer = new;
        }
    }

    /// Sends the keys if they have changed. Closes the session and returns `false` if they could not be read.
    fn send_keys(&mut self, keys: Result<Arc<[GossipKey]>, ApiError>) -> bool {
        match keys {
            Ok(keys) if keys == self.sent_keys => {}
            Ok(keys) => {
                self.send(ToNode::Welcome { keys: keys.to_vec() });
                self.sent_keys = keys;
            }
            Err(e) => {
                self.close(Error::other(e));
                return false;
            }
        }
        true
    }

    fn send_intent(&mut self, to: Arc<IntentBroadcast>) {
        // The node may be ahead: this manager lags, or the stored deltas led past this broadcast.
        let known = match self.sent_intent.revision {
            0 => self.hello_revision,
            sent => sent,
        };
        if to.edition() != self.edition && to.intent.revision >= known {
            self.edition = to.edition();
            self.sent_intent = Arc::default();
        } else if to.intent.revision <= known {
            return;
        }

        let from = std::mem::replace(&mut self.sent_intent, to.intent.clone());
        self.send_own_services(&from, &to);
        self.actions.push(SessionAction::SendDelta { from, to });
    }

    fn send_own_services(&mut self, from: &Intent, to: &IntentBroadcast) {
        if let Some(own) = to.own_services(from, self.node) {
            self.send(ToNode::OwnServices(own));
        }
    }

    fn send(&mut self, message: ToNode) {
        self.actions.push(SessionAction::Send(message));
    }

    fn close(&mut self, error: Error) {
        self.phase = SessionPhase::Closed;
        self.actions.push(SessionAction::Close(error));
    }
}
