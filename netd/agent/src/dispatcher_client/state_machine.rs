//! Decides which manager a node connects to, when it switches and when it retries. No IO and no clock.
//!
//! Over the stream, the manager sends the *intent*, the replicated cluster state, as a snapshot followed by
//! deltas. The driver calls [`ClientMachine::handle`] for each event, and performs the returned actions in order.
//!
//! ```text
//! Connecting -> Streaming -> Streaming      the leader was dialled beside the open stream
//!   ^   |         |   +----> Connecting     this node gained or lost the lead
//!   |   v         |
//!  Backoff <------+                         after a failure
//! ```

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Error,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::{
    recovery::{self, Survivor},
    redaction::{self, Edition, Merger},
};
use model::{
    error::ApiError,
    ids::NodeId,
    intent::{Intent, IntentDelta, Node, Role},
};
use netd_gossip::seal::GossipKey;
use netd_identity::{PeerId, check_manager_role};
use netd_rpc::{
    Heartbeat,
    message::{ManagerReply, ManagerRequest, NodeQuery, ToManager, ToNode},
};
use netd_util::Backoff;
use rand::{prelude::*, rngs::StdRng};

/// Pause after the first failure. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long this node trusts its list of managers after it last heard from one. Within that time a demoted manager
/// cannot pose as one. After it, the node accepts managers that were promoted meanwhile.
const TRUST_ROLES: Duration = Duration::from_secs(60);
/// Pause before an unreachable leader is dialled again, while another manager serves.
const REDIAL_LEADER: Duration = Duration::from_millis(300);

/// The clock and this node's knowledge at the moment of an event.
pub(super) struct ClientNow {
    pub(super) time: Instant,
    /// The newest intent from any source. On a manager it is often ahead of the stream.
    pub(super) intent: Arc<Intent>,
    /// The manager to try if no leader was announced.
    pub(super) preferred: Option<SocketAddr>,
}

pub(super) struct RemoteManager {
    pub(super) addr: SocketAddr,
    pub(super) peer: PeerId,
    /// Its address according to gossip, which need not be the dialled one.
    pub(super) gossiped: Option<SocketAddr>,
}

pub(super) enum ClientEvent {
    /// Starts an attempt. `addresses` are the managers known from outside the intent.
    Connect {
        leads: bool,
        addresses: Vec<SocketAddr>,
    },
    /// [`ClientAction::Dial`] or [`ClientAction::DialLeader`] succeeded. The new connection has replaced the old one.
    Connected(RemoteManager),
    /// Dialling, reading or writing failed.
    Failed(Error),
    /// [`ClientAction::DialLeader`] failed.
    LeaderUnreachable,
    Received(ToNode),
    /// This node has a request, a report or an answer to send.
    Queued(ToManager),
    /// The stream should move to the manager at this address.
    Prefer(SocketAddr),
    /// Whether this node leads the managers.
    Leads(bool),
    ManagersGossiped(BTreeMap<NodeId, SocketAddr>),
    ManagersDiscovered,
    OwnAddressChanged,
    CredentialsReplaced,
    Timer,
}

pub(super) enum ClientAction {
    /// Dials the addresses in this order and keeps the first that answers.
    Dial {
        addresses: Vec<SocketAddr>,
        trust_roles: bool,
    },
    /// Dials beside the open stream, and cancels an earlier such attempt.
    DialLeader {
        addr: SocketAddr,
        trust_roles: bool,
    },
    /// Opens a stream to the manager in this process.
    OpenLocal {
        revision: u64,
    },
    SendHello {
        revision: u64,
        edition: Option<Edition>,
    },
    /// Repeats the unanswered requests and the last report.
    Resend,
    Send(ToManager),
    PublishLeader(NodeId),
    /// Also marks the client as connected.
    PublishKeys(Vec<GossipKey>),
    PublishIntent {
        intent: Arc<Intent>,
        snapshot: bool,
    },
    PublishAck(u64),
    DeliverReply(u64, Result<ManagerReply, ApiError>),
    DeliverQuery(u64, NodeQuery),
    Disconnect(Option<Error>),
}

enum ClientPhase {
    Connecting,
    Streaming(Box<StreamState>),
    Backoff { until: Instant },
}

struct StreamState {
    /// `None` if the stream leads to the manager in this process.
    manager: Option<RemoteManager>,
    /// The intent that the manager's next delta applies to.
    base: Arc<Intent>,
    /// Adds this node's values to `base`, if that is redacted.
    merger: Option<Merger>,
    /// The last intent of this stream, with those values.
    offered: Arc<Intent>,
    heartbeat: Heartbeat,
    /// The leader's address, while it is being dialled beside this stream.
    dialling: Option<SocketAddr>,
    redial_at: Option<Instant>,
    has_reported_survival: bool,
}

impl StreamState {
    /// If the managers were restored from a backup, reports what this node holds beyond their state.
    ///
    /// The next intent shows whether the report has arrived, so no reply is awaited.
    fn report_survival(&mut self, own_intent: &Intent, me: NodeId) -> Option<ClientAction> {
        self.has_reported_survival = recovery::must_report(own_intent, &self.offered, me);
        if !self.has_reported_survival {
            return None;
        }
        let request = ManagerRequest::Survived(Box::new(Survivor::compare(own_intent, &self.offered, me)));
        Some(ClientAction::Send(ToManager::Request { id: 0, request }))
    }
}

pub(super) struct ClientMachine {
    me: NodeId,
    rng: StdRng,
    phase: ClientPhase,
    backoff: Backoff,
    /// Streams start from revision 0 until a snapshot has arrived.
    needs_snapshot: bool,
    last_message_at: Option<Instant>,
    announced_leader: Option<SocketAddr>,
    actions: Vec<ClientAction>,
}

impl ClientMachine {
    pub(super) fn new(me: NodeId, seed: u64) -> ClientMachine {
        ClientMachine {
            me,
            rng: StdRng::seed_from_u64(seed),
            phase: ClientPhase::Connecting,
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            needs_snapshot: false,
            last_message_at: None,
            announced_leader: None,
            actions: Vec::new(),
        }
    }

    /// Applies `event`, and returns what the driver must do. An event that does not concern the phase is ignored.
    pub(super) fn handle(&mut self, now: &ClientNow, event: ClientEvent) -> Vec<ClientAction> {
        use {ClientEvent::*, ClientPhase::*};
        match (&mut self.phase, event) {
            (Connecting, Connect { leads: true, .. }) => self.open(now, None),
            (Connecting, Connect { addresses, .. }) => self.dial(now, addresses),
            (Connecting | Streaming(_), Connected(manager)) => self.open(now, Some(manager)),
            (Connecting | Streaming(_), Failed(error)) => self.fail(now, error),

            (Streaming(_), Received(message)) => self.receive(now, message),
            (Streaming(_), Queued(message)) => self.actions.push(ClientAction::Send(message)),
            (Streaming(_), Prefer(addr)) => {
                // A retry must not return to the leader that an earlier stream announced, which may hang.
                self.announced_leader = None;
                self.dial_leader(now, addr);
            }
            // The leader may be busy, or not know this node's new certificate yet. Nobody announces it twice.
            (Streaming(stream), LeaderUnreachable) => {
                stream.dialling = None;
                stream.redial_at = Some(now.time + REDIAL_LEADER);
            }
            // The leader uses a local stream, and every other node a remote one.
            (Streaming(stream), Leads(leads)) if leads != stream.manager.is_none() => {
                self.phase = Connecting;
                self.actions.push(ClientAction::Disconnect(None));
            }
            (Streaming(stream), ManagersGossiped(addresses)) => {
                if let Some(manager) = &mut stream.manager {
                    let new = addresses.get(&manager.peer.node).copied();
                    let old = std::mem::replace(&mut manager.gossiped, new);
                    if old.is_some() && old != new {
                        self.reconnect_soon(now, "the manager's address has changed");
                    }
                }
            }
            (Streaming(_), OwnAddressChanged) => {
                self.reconnect_soon(now, "this node's address has changed, or its manager died")
            }
            (Streaming(stream), Timer) => {
                if stream.heartbeat.tick(now.time) {
                    self.actions.push(ClientAction::Send(ToManager::Ping));
                    self.actions.extend(stream.report_survival(&now.intent, self.me));
                }
                if stream.redial_at.take_if(|at| *at <= now.time).is_some()
                    && let Some(addr) = self.announced_leader.or(now.preferred)
                {
                    self.dial_leader(now, addr);
                }
            }

            (Backoff { until }, Timer) if *until <= now.time => self.phase = Connecting,
            // Each of these may remove the cause of the failure, so it ends the pause.
            (
                Backoff { .. },
                Leads(true) | ManagersGossiped(_) | ManagersDiscovered | OwnAddressChanged | CredentialsReplaced,
            ) => {
                self.phase = Connecting;
            }
            _ => {}
        }
        std::mem::take(&mut self.actions)
    }

    /// Returns when [`ClientEvent::Timer`] is due. With `None`, [`ClientEvent::Connect`] must come next.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        match &self.phase {
            ClientPhase::Connecting => None,
            ClientPhase::Streaming(stream) => {
                let heartbeat = stream.heartbeat.next_timer();
                Some(stream.redial_at.map_or(heartbeat, |redial| redial.min(heartbeat)))
            }
            ClientPhase::Backoff { until } => Some(*until),
        }
    }

    /// Dials every known manager: the leader first, the others in random order.
    fn dial(&mut self, now: &ClientNow, others: Vec<SocketAddr>) {
        let managers = now.intent.nodes.values().filter(|node| node.role == Role::Manager);
        let unique: BTreeSet<_> = managers.filter_map(rpc_address).chain(others).collect();
        let mut addresses = Vec::from_iter(unique);
        addresses.shuffle(&mut self.rng);

        if let Some(first) = self.announced_leader.take().or(now.preferred) {
            addresses.retain(|addr| *addr != first);
            addresses.insert(0, first);
        }
        let own = now.intent.nodes.get(&self.me).and_then(rpc_address);
        addresses.retain(|addr| Some(*addr) != own);

        let trust_roles = self.trusts_roles(now);
        self.actions.push(ClientAction::Dial { addresses, trust_roles });
    }

    /// Dials `addr` beside the open stream, unless the stream or a pending attempt leads there already.
    fn dial_leader(&mut self, now: &ClientNow, addr: SocketAddr) {
        let trust_roles = self.trusts_roles(now);
        if let ClientPhase::Streaming(stream) = &mut self.phase
            && stream.manager.as_ref().is_none_or(|manager| manager.addr != addr)
            && stream.dialling != Some(addr)
        {
            stream.dialling = Some(addr);
            self.actions.push(ClientAction::DialLeader { addr, trust_roles });
        }
    }

    fn trusts_roles(&self, now: &ClientNow) -> bool {
        self.last_message_at.is_some_and(|at| now.time < at + TRUST_ROLES)
    }

    pub(super) fn require_snapshot(&mut self) {
        self.needs_snapshot = true;
    }

    /// Starts a stream to `manager`, or with `None` to the manager in this process.
    fn open(&mut self, now: &ClientNow, manager: Option<RemoteManager>) {
        let offered = match self.needs_snapshot {
            true => Arc::default(),
            false => now.intent.clone(),
        };
        let merger = Merger::resume(&offered);
        let base = merger
            .as_ref()
            .map_or(offered.clone(), |merger| merger.shared().clone().into());
        let (revision, edition) = (base.revision, redaction::edition_of(&offered));
        let (greet, node) = match &manager {
            Some(manager) => (ClientAction::SendHello { revision, edition }, manager.peer.node),
            None => (ClientAction::OpenLocal { revision }, self.me),
        };

        // A manager that does not lead announces the leader at once.
        self.actions
            .extend([greet, ClientAction::PublishLeader(node), ClientAction::Resend]);
        self.phase = ClientPhase::Streaming(Box::new(StreamState {
            manager,
            base,
            merger,
            offered,
            heartbeat: Heartbeat::new(now.time, &now.intent),
            dialling: None,
            redial_at: None,
            has_reported_survival: false,
        }));
    }

    fn receive(&mut self, now: &ClientNow, message: ToNode) {
        self.backoff.reset();
        self.last_message_at = Some(now.time);

        match message {
            ToNode::Welcome { keys } => self.actions.push(ClientAction::PublishKeys(keys)),
            ToNode::Delta(delta) => self.apply_delta(now, *delta),
            ToNode::CompactDelta(delta) => {
                if let ClientPhase::Streaming(stream) = &self.phase {
                    self.apply_delta(now, delta.expand(&stream.base));
                }
            }
            ToNode::OwnServices(own) => {
                if let ClientPhase::Streaming(stream) = &mut self.phase {
                    stream.merger = Some(Merger::receive(stream.merger.take(), own));
                }
            }
            ToNode::Held { version } => self.actions.push(ClientAction::PublishAck(version)),
            ToNode::Reply { id, reply } => self.actions.push(ClientAction::DeliverReply(id, reply)),
            ToNode::Ask { id, ask } => self.actions.push(ClientAction::DeliverQuery(id, ask)),
            ToNode::Leader { node, addr } => {
                self.actions.push(ClientAction::PublishLeader(node));
                if node != self.me
                    && let Ok(addr) = addr.parse()
                {
                    self.announced_leader = Some(addr);
                    self.dial_leader(now, addr);
                }
            }
            ToNode::Refused(refusal) => {
                // An early retry would be refused too.
                self.backoff.set_next(BACKOFF_MAX);
                self.fail(now, Error::other(refusal));
            }
            ToNode::Ping => {}
        }
    }

    fn apply_delta(&mut self, now: &ClientNow, delta: IntentDelta) {
        let ClientPhase::Streaming(stream) = &mut self.phase else {
            return;
        };
        let from = delta.from;
        if !Arc::make_mut(&mut stream.base).apply(delta) {
            self.needs_snapshot = true;
            let why = format!(
                "received a delta from revision {from}, expected {}",
                stream.base.revision
            );
            return self.fail(now, Error::other(why));
        }
        self.needs_snapshot = false;

        if from == 0 && !redaction::applies_to(&stream.base, self.me) {
            stream.merger = None;
        }
        stream.offered = match stream.merger.as_mut().map(|merger| merger.merge(&stream.base, self.me)) {
            None => stream.base.clone(),
            Some(Some(merged)) => merged.into(),
            Some(None) => return,
        };

        if !stream.has_reported_survival {
            self.actions.extend(stream.report_survival(&now.intent, self.me));
        }
        if !recovery::must_keep_local_intent(&now.intent, &stream.offered, self.me) {
            self.actions.push(ClientAction::PublishIntent {
                intent: stream.offered.clone(),
                snapshot: from == 0,
            });
        }

        let newest = std::cmp::max_by_key(&stream.base, &now.intent, |intent| intent.revision);
        stream.heartbeat.configure(now.time, newest);
        // The delta may demote or remove the manager that sent it.
        if let Some(manager) = &stream.manager
            && let Err(e) = check_manager_role(newest, &manager.peer)
        {
            self.fail(now, Error::other(e));
        }
    }

    fn reconnect_soon(&mut self, now: &ClientNow, why: &str) {
        self.backoff.reset();
        self.fail(now, Error::other(why));
    }

    fn fail(&mut self, now: &ClientNow, error: Error) {
        // Jitter keeps nodes from reconnecting all at once.
        let until = now.time + self.backoff.next_delay().mul_f64(self.rng.random_range(0.5..1.0));
        self.phase = ClientPhase::Backoff { until };
        self.actions.push(ClientAction::Disconnect(Some(error)));
    }
}

fn rpc_address(node: &Node) -> Option<SocketAddr> {
    node.rpc.as_ref()?.parse().ok()
}
