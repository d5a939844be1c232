//! The manager's side of one node's stream: feeds [`state_machine`] with events and performs its actions.
//!
//! No event is read while a write is pending. A slow node therefore skips broadcasts, and nothing piles up for it.

mod requests;
mod state_machine;

use std::{
    io::{Error, ErrorKind, Result},
    net::SocketAddr,
    sync::Arc,
    time::{Instant, SystemTime},
};

use cluster::{
    redaction::{self, Edition},
    upgrade,
};
use model::{
    error::{ApiError, Code},
    ids::NodeId,
    intent::Intent,
};
use netd_identity::{IdentityError, PeerId, admit_node};
use netd_rpc::{HANDSHAKE_TIMEOUT, MAX_MESSAGE_TO_MANAGER, frame, message::ToNode};
use netd_support::sync::watch;
use requests::RunningRequests;
use state_machine::{IntentUpdate, SessionAction, SessionEvent, SessionMachine, SessionNow};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Notify, mpsc},
    time::{sleep_until, timeout, timeout_at},
};

use super::{Dispatcher, broadcast::IntentBroadcast};

/// An increment of more bytes than this is sent as a `CompactDelta`. A shorter one is not worth a second encoding.
const COMPACT_ABOVE: usize = 1024;

/// Serves a stream until it ends. `revision`, `edition` and `version` come from the node's hello. `peer` is `None` for
/// this process.
pub(super) async fn serve<S>(
    dispatcher: &Dispatcher,
    stream: S,
    node: NodeId,
    peer: Option<PeerId>,
    from: Option<SocketAddr>,
    (revision, edition): (u64, Option<Edition>),
    version: String,
) -> Result<()>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (reader, mut writer) = tokio::io::split(stream);
    let intent = dispatcher.backend.intent();

    // Check before registering: an impostor must not end the stream of the real node.
    let admitted = peer.as_ref().map_or(Ok(()), |peer| admit_node(&intent.borrow(), peer));
    let result = match admitted {
        Err(e) => Err(Error::other(e)),
        Ok(()) => {
            let known = intent.borrow().clone();
            if let Err(refusal) = check_release(&known, node, &version) {
                send_refusal(&mut writer, refusal.clone()).await;
                return Err(Error::other(refusal));
            }
            drop(known);

            let (number, queue, acks_changed) = dispatcher.open(node, version, from);
            let mut session = NodeSession {
                machine: SessionMachine::new(Instant::now(), node, peer, revision, edition),
                dispatcher,
                node,
                writer: &mut writer,
                intent: intent.clone(),
                queue,
                acks_changed,
                requests: RunningRequests::new(),
            };
            let result = session.run(reader, revision).await;
            dispatcher.close(node, number);
            result
        }
    };

    // The stream of a removed node can end before the broadcast that drops its report.
    let newest = intent.borrow().clone();
    if !newest.nodes.contains_key(&node) {
        dispatcher.follow_intent(&newest);
    }

    // Tell the node if its identity was refused, whether at the start or during the session.
    if let Err(e) = &result
        && let Some(why) = e.get_ref().and_then(|e| e.downcast_ref::<IdentityError>())
    {
        let refusal = ApiError::new(Code::Forbidden, why.to_string(), "");
        send_refusal(&mut writer, refusal).await;
    }
    result
}

/// Fails if `node` is a member whose release of netd the cluster does not admit. Does not check membership.
fn check_release(intent: &Intent, node: NodeId, version: &str) -> std::result::Result<(), ApiError> {
    match intent.nodes.get(&node) {
        Some(member) => upgrade::admit(intent, &member.hostname, Some(version)),
        None => Ok(()),
    }
}

/// Tells the node why its stream ends. A failed write is ignored, since the stream is closed either way.
async fn send_refusal(writer: &mut (impl AsyncWrite + Unpin), refusal: ApiError) {
    let _ = timeout(HANDSHAKE_TIMEOUT, frame::write(writer, &ToNode::Refused(refusal))).await;
}

/// The I/O around one [`SessionMachine`].
struct NodeSession<'a, W> {
    machine: SessionMachine,
    dispatcher: &'a Dispatcher,
    node: NodeId,
    writer: W,
    intent: watch::Receiver<Arc<Intent>>,
    queue: mpsc::Receiver<ToNode>,
    acks_changed: Arc<Notify>,
    requests: RunningRequests,
}

impl<W: AsyncWrite + Unpin> NodeSession<'_, W> {
    async fn run(&mut self, reader: impl AsyncRead + Unpin + Send + 'static, revision: u64) -> Result<()> {
        let newest = self.intent.borrow().revision;
        let mut leader = self.dispatcher.backend.leader();
        let event = SessionEvent::LeaderChanged(leader.borrow_and_update().clone());
        self.step(event).await?;

        // A node that has just joined must find itself in the first intent that it gets.
        let mut broadcasts = self.dispatcher.rounds();
        let first = broadcasts.wait_for(|b| b.intent.revision >= newest).await;
        let first = first.map_err(Error::other)?.clone();
        let first = self.update_for_node(first)?;
        let missed = self.dispatcher.deltas_since(revision, first.broadcast.edition());
        self.step(SessionEvent::Opened(first, missed)).await?;

        let mut messages = frame::read_all(reader, MAX_MESSAGE_TO_MANAGER, self.intent.clone());
        while let Some(timer) = self.machine.next_timer() {
            let event = if self.machine.is_leaving() {
                match timeout_at(timer.into(), self.requests.finished()).await {
                    Ok(Some((id, reply))) => SessionEvent::Executed(id, reply),
                    _ => SessionEvent::Timer,
                }
            } else {
                tokio::select! {
                    message = messages.recv() => SessionEvent::Received(message.ok_or(ErrorKind::UnexpectedEof)??),
                    changed = broadcasts.changed() => {
                        changed.map_err(Error::other)?;
                        let broadcast = broadcasts.borrow_and_update().clone();
                        SessionEvent::Broadcast(self.update_for_node(broadcast)?)
                    }
                    changed = leader.changed() => {
                        changed.map_err(Error::other)?;
                        SessionEvent::LeaderChanged(leader.borrow_and_update().clone())
                    }
                    message = self.queue.recv() => {
                        SessionEvent::Queued(message.ok_or_else(|| Error::other("the node has opened another stream"))?)
                    }
                    Some((id, reply)) = self.requests.finished() => SessionEvent::Executed(id, reply),
                    () = self.acks_changed.notified(), if self.machine.acks_due().is_none() => SessionEvent::AcksChanged,
                    () = sleep_until(timer.into()) => SessionEvent::Timer,
                }
            };
            self.step(event).await?;
        }
        Ok(())
    }

    /// Chooses the form of a round that this node may have.
    fn update_for_node(&self, mut broadcast: Arc<IntentBroadcast>) -> Result<IntentUpdate> {
        let backend = &*self.dispatcher.backend;
        let keys = broadcast.keys(backend);
        if redaction::applies_to(&broadcast.intent, self.node) {
            broadcast = broadcast
                .for_confined(&self.dispatcher.redactor, backend)
                .map_err(Error::other)?;
        }
        Ok(IntentUpdate { broadcast, keys })
    }

    /// Handles an event, and then the events that its actions produce.
    async fn step(&mut self, event: SessionEvent) -> Result<()> {
        let mut next = Some(event);
        while let Some(event) = next.take() {
            let actions = self.machine.handle(&self.now(), event);
            for action in actions {
                next = self.perform(action).await?.or(next);
            }
        }
        Ok(())
    }

    fn now(&self) -> SessionNow {
        SessionNow {
            time: Instant::now(),
            wall: SystemTime::now(),
            intent: self.intent.borrow().clone(),
        }
    }

    /// Performs an action. Returns the event that carries its result, if that is known at once.
    async fn perform(&mut self, action: SessionAction) -> Result<Option<SessionEvent>> {
        let dispatcher = self.dispatcher;
        let writer = &mut self.writer;
        match action {
            SessionAction::Send(message) => frame::send(writer, &frame::encode(&message)?).await?,
            SessionAction::SendFrame(bytes) => frame::send(writer, &bytes).await?,
            SessionAction::SendDelta { from, to } => {
                let mut bytes = dispatcher.encode_delta(&from, &to)?;
                let is_whole_intent = from.revision == 0;
                if !is_whole_intent && bytes.len() > COMPACT_ABOVE {
                    bytes = to.compact_frame(&from)?;
                }
                frame::send(writer, &bytes).await?;
            }
            SessionAction::StoreReport(report) => dispatcher.store_report(self.node, *report),
            SessionAction::DeliverAnswer(id, answer) => dispatcher.deliver_answer(self.node, id, answer),
            SessionAction::Execute(id, request) => {
                if let Err(busy) = self.requests.start(dispatcher, self.node, id, request) {
                    return Ok(Some(SessionEvent::Executed(id, Err(busy))));
                }
            }
            SessionAction::CountAcks => {
                let intent = self.intent.borrow().clone();
                let (by_all, newest) = dispatcher.acknowledged_versions(self.node, &intent);
                return Ok(Some(SessionEvent::AcksCounted { by_all, newest }));
            }
            SessionAction::Close(error) => return Err(error),
        }
        Ok(None)
    }
}
