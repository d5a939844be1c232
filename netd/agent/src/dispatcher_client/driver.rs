//! Does the I/O of a node's stream to a manager: feeds [`ClientMachine`] with events and performs its actions.
//!
//! No event is read while a write or a dial is pending. Without a stream, requests stay in their bounded queue.

use std::{
    collections::BTreeMap,
    io::{Error, ErrorKind, Result},
    net::SocketAddr,
    sync::{Arc, LazyLock},
    time::Instant,
};

use futures_util::future::OptionFuture;
use model::{
    api::IntentTransfers,
    error::{ApiError, Code},
    ids::NodeId,
};
use netd_gossip::seal::GossipKey;
use netd_rpc::{
    LocalManager, MAX_MESSAGE_TO_NODE, frame,
    message::{DUPLICATE, NodeAnswer, NodeQuery, NodeReport, ToManager, ToNode},
    report_changes::ReportSender,
};
use netd_support::sync::watch;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Notify, mpsc, oneshot},
    task::JoinHandle,
    time::sleep_until,
};

use super::{
    DispatcherClientConfig, MAX_QUERIES, ManagerQuery,
    dial::{self, ManagerStream},
    pending::{PendingRequest, PendingRequests},
    state_machine::{ClientAction, ClientEvent, ClientMachine, ClientNow, RemoteManager},
};

/// Identifies this process, so that a manager can tell a reconnect from a second host with the same identity.
static INSTANCE: LazyLock<u64> = LazyLock::new(rand::random);

/// The channels that [`super::DispatcherClient`] writes and the driver reads.
pub(super) struct ClientInputs {
    pub(super) report: watch::Receiver<Option<NodeReport>>,
    pub(super) requests: mpsc::Receiver<PendingRequest>,
    pub(super) preferred: watch::Receiver<Option<SocketAddr>>,
    pub(super) gossiped: watch::Receiver<BTreeMap<NodeId, SocketAddr>>,
    pub(super) discovered: watch::Receiver<Vec<SocketAddr>>,
    pub(super) address_changed: Arc<Notify>,
}

/// The channels that the driver writes and [`super::DispatcherClient`] reads.
pub(super) struct ClientOutputs {
    pub(super) queries: mpsc::Sender<ManagerQuery>,
    pub(super) connected: watch::Sender<bool>,
    pub(super) acked: watch::Sender<u64>,
    pub(super) transfers: watch::Sender<IntentTransfers>,
    pub(super) keys: watch::Sender<Vec<GossipKey>>,
    pub(super) leader: watch::Sender<Option<NodeId>>,
    pub(super) duplicate: watch::Sender<Option<ApiError>>,
}

/// Everything that ends with a stream.
struct StreamIo {
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    messages: mpsc::Receiver<Result<ToNode>>,
    answer_sender: mpsc::Sender<ToManager>,
    answers: mpsc::Receiver<ToManager>,
    leader_dial: Option<JoinHandle<Result<ManagerStream>>>,
    reports: ReportSender,
}

struct ClientDriver {
    machine: ClientMachine,
    config: DispatcherClientConfig,
    inputs: ClientInputs,
    outputs: ClientOutputs,
    credentials: watch::Receiver<u64>,
    pending: PendingRequests,
    stream: Option<StreamIo>,
}

/// Runs until the last handle is dropped, or a manager refuses this node as a duplicate.
pub(super) async fn run(config: DispatcherClientConfig, inputs: ClientInputs, outputs: ClientOutputs) {
    let mut machine = ClientMachine::new(config.me, rand::random());
    // A stored intent may lack its records.
    if config.intent.now().records.is_empty() {
        machine.require_snapshot();
    }

    let mut driver = ClientDriver {
        machine,
        credentials: config.tls.watch_replacements(),
        config,
        inputs,
        outputs,
        pending: PendingRequests::default(),
        stream: None,
    };

    while !driver.inputs.requests.is_closed() && driver.outputs.duplicate.borrow().is_none() {
        let mut next = match driver.machine.next_timer() {
            None => Some(driver.connect_event()),
            Some(timer) if driver.stream.is_some() => driver.wait_on_stream(timer).await,
            Some(timer) => driver.wait_in_backoff(timer).await,
        };
        while let Some(event) = next {
            next = driver
                .step(event)
                .await
                .unwrap_or_else(|e| Some(ClientEvent::Failed(e)));
        }
    }
    driver.disconnect(None);
}

impl ClientDriver {
    fn connect_event(&mut self) -> ClientEvent {
        let mut addresses = self.config.seed_managers.clone();
        addresses.extend(self.inputs.gossiped.borrow().values());
        addresses.extend(self.inputs.discovered.borrow().iter());
        let leads = is_local_leader(&mut self.config.local);
        ClientEvent::Connect { leads, addresses }
    }

    /// Waits for the backoff's end, or for news that justify an earlier attempt. Returns `None` at shutdown.
    async fn wait_in_backoff(&mut self, timer: Instant) -> Option<ClientEvent> {
        let inputs = &mut self.inputs;
        Some(tokio::select! {
            () = sleep_until(timer.into()) => ClientEvent::Timer,
            _ = self.credentials.changed() => ClientEvent::CredentialsReplaced,
            () = inputs.address_changed.notified() => ClientEvent::OwnAddressChanged,
            Ok(()) = inputs.gossiped.changed() => ClientEvent::ManagersGossiped(inputs.gossiped.borrow().clone()),
            Ok(()) = self.config.local.changed() => ClientEvent::Leads(is_local_leader(&mut self.config.local)),
            // This fails when the last handle is dropped.
            changed = inputs.discovered.changed() => changed.ok().map(|()| ClientEvent::ManagersDiscovered)?,
        })
    }

    /// Waits for the next event of an open stream. Returns `None` if a wake-up leaves nothing to handle.
    async fn wait_on_stream(&mut self, timer: Instant) -> Option<ClientEvent> {
        let inputs = &mut self.inputs;
        let stream = self.stream.as_mut()?;
        Some(tokio::select! {
            () = sleep_until(timer.into()) => ClientEvent::Timer,
            message = stream.messages.recv() => {
                let message = message.unwrap_or(Err(ErrorKind::UnexpectedEof.into()));
                message.map_or_else(ClientEvent::Failed, ClientEvent::Received)
            }
            Some(answer) = stream.answers.recv() => ClientEvent::Queued(answer),
            request = inputs.requests.recv() => ClientEvent::Queued(self.pending.add(request?)?),
            Ok(()) = inputs.report.changed() => {
                let report = inputs.report.borrow_and_update().clone()?;
                ClientEvent::Queued(ToManager::Report(Box::new(report)))
            }
            Ok(()) = inputs.preferred.changed() => ClientEvent::Prefer((*inputs.preferred.borrow_and_update())?),
            Ok(()) = inputs.gossiped.changed() => {
                ClientEvent::ManagersGossiped(inputs.gossiped.borrow_and_update().clone())
            }
            () = inputs.address_changed.notified() => ClientEvent::OwnAddressChanged,
            Ok(()) = self.config.local.changed() => ClientEvent::Leads(is_local_leader(&mut self.config.local)),
            Some(dialled) = OptionFuture::from(stream.leader_dial.as_mut()) => {
                stream.leader_dial = None;
                match dialled.unwrap_or_else(|e| Err(Error::other(e))) {
                    Ok(leader) => self.attach_remote(leader),
                    Err(e) => {
                        tracing::debug!(error = %e, "cannot connect to the leader");
                        ClientEvent::LeaderUnreachable
                    }
                }
            }
        })
    }

    /// Handles an event, and returns the event that its actions produce. A failed action cancels those after it.
    async fn step(&mut self, event: ClientEvent) -> Result<Option<ClientEvent>> {
        let actions = self.machine.handle(&self.now(), event);
        let mut next = None;
        for action in actions {
            next = self.perform(action).await?.or(next);
        }
        Ok(next)
    }

    fn now(&self) -> ClientNow {
        ClientNow {
            time: Instant::now(),
            intent: self.config.intent.now(),
            preferred: *self.inputs.preferred.borrow(),
        }
    }

    async fn perform(&mut self, action: ClientAction) -> Result<Option<ClientEvent>> {
        match action {
            ClientAction::Dial { addresses, trust_roles } => {
                let manager =
                    dial::dial_any(&self.config.tls, &self.config.intent.now(), addresses, trust_roles).await?;
                return Ok(Some(self.attach_remote(manager)));
            }
            ClientAction::DialLeader { addr, trust_roles } => {
                let tls = self.config.tls.clone();
                let intent = self.config.intent.now();
                let task =
                    netd_support::sync::spawn(async move { dial::dial_one(&tls, &intent, addr, trust_roles).await });
                if let Some(earlier) = self.stream()?.leader_dial.replace(task) {
                    earlier.abort();
                }
            }
            ClientAction::OpenLocal { revision } => {
                let local = self.config.local.borrow().clone();
                let local = local.ok_or_else(|| Error::other("this node is no longer a manager"))?;
                let version = self.config.version.clone();
                self.attach(local.dispatcher.open(self.config.me, revision, version));
            }
            ClientAction::SendHello { revision, edition } => {
                let version = self.config.version.clone();
                self.send(ToManager::Hello {
                    revision,
                    version,
                    instance: *INSTANCE,
                    edition,
                })
                .await?;
            }
            ClientAction::Resend => {
                self.inputs.report.mark_changed();
                for request in self.pending.unanswered() {
                    self.send(request).await?;
                }
            }
            ClientAction::Send(message) => self.send(message).await?,
            ClientAction::PublishLeader(node) => _ = self.outputs.leader.send_replace(Some(node)),
            ClientAction::PublishKeys(keys) => {
                self.outputs.keys.send_replace(keys);
                self.outputs.connected.send_replace(true);
            }
            ClientAction::PublishIntent { intent, snapshot } => {
                self.outputs.transfers.send_modify(|transfers| match snapshot {
                    true => transfers.whole += 1,
                    false => transfers.increments += 1,
                });
                self.config.intent.offer(&intent);
            }
            ClientAction::PublishAck(version) => _ = self.outputs.acked.send_replace(version),
            ClientAction::DeliverReply(id, reply) => self.pending.complete(id, reply),
            ClientAction::DeliverQuery(id, query) => self.deliver_query(id, query)?,
            ClientAction::Disconnect(error) => self.disconnect(error),
        }
        Ok(None)
    }

    fn attach_remote(&mut self, ManagerStream { stream, addr, peer }: ManagerStream) -> ClientEvent {
        self.attach(stream);
        let gossiped = self.inputs.gossiped.borrow_and_update().get(&peer.node).copied();
        ClientEvent::Connected(RemoteManager { addr, peer, gossiped })
    }

    /// Makes `stream` the current stream, and drops the previous one.
    fn attach(&mut self, stream: impl AsyncRead + AsyncWrite + Send + 'static) {
        let (reader, writer) = tokio::io::split(stream);
        let (answer_sender, answers) = mpsc::channel(MAX_QUERIES);
        self.inputs.preferred.mark_unchanged();
        self.stream = Some(StreamIo {
            writer: Box::new(writer),
            messages: frame::read_all(reader, MAX_MESSAGE_TO_NODE, self.config.intent.watch()),
            answer_sender,
            answers,
            leader_dial: None,
            reports: ReportSender::default(),
        });
    }

    fn disconnect(&mut self, error: Option<Error>) {
        self.stream = None;
        self.outputs.connected.send_replace(false);
        self.outputs.leader.send_replace(None);
        // Only credentials that are newer than the failure shorten the backoff.
        self.credentials.mark_unchanged();

        let Some(error) = error else { return };
        tracing::debug!(%error, "no stream to a manager");
        self.config.tls.record_error(&error);
        if let Some(refusal) = error.get_ref().and_then(|e| e.downcast_ref::<ApiError>()) {
            tracing::warn!(error = %refusal, "the manager refuses this node");
            if refusal.reason == DUPLICATE {
                self.outputs.duplicate.send_replace(Some(refusal.clone()));
            }
            if refusal.code == Code::Forbidden {
                self.config.tls.record_rejection();
            }
        }
    }

    /// Passes a manager's query to the agent. The answer goes to the stream on which the query arrived.
    fn deliver_query(&mut self, id: u64, query: NodeQuery) -> Result<()> {
        let answers = self.stream()?.answer_sender.clone();
        let (sender, answer) = oneshot::channel();
        let queued = self.outputs.queries.try_send((query, sender)).is_ok();

        netd_support::sync::spawn(async move {
            let failed = |why: &str| NodeAnswer::Failed { why: why.into() };
            let answer = match queued {
                true => answer
                    .await
                    .unwrap_or_else(|_| failed("the node dropped the query without an answer")),
                false => failed("the node has too many queries in progress"),
            };
            let _ = answers.send(ToManager::Answer { id, answer }).await;
        });
        Ok(())
    }

    async fn send(&mut self, message: ToManager) -> Result<()> {
        let stream = self.stream()?;
        let message = match message {
            ToManager::Report(report) => stream.reports.message(*report),
            other => other,
        };
        frame::send(&mut stream.writer, &frame::encode(&message)?).await
    }

    fn stream(&mut self) -> Result<&mut StreamIo> {
        Ok(self.stream.as_mut().ok_or(ErrorKind::NotConnected)?)
    }
}

fn is_local_leader(local: &mut watch::Receiver<Option<LocalManager>>) -> bool {
    local.borrow_and_update().as_ref().is_some_and(|manager| manager.leads)
}
