//! The node's side of its long-lived stream to a manager, whose side is called the *dispatcher*.
//!
//! The manager sends changes of the *intent* (the replicated cluster state), gossip keys and queries. The node
//! sends its status report and requests. The stream follows the leader, and reconnects by itself.
//!
//! [`DispatcherClient`] is the handle for the rest of the agent. Behind it, `state_machine` decides, `driver`
//! and `dial` do the I/O, and `pending` tracks unanswered requests.

mod dial;
mod driver;
mod pending;
mod state_machine;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use cluster::{addresses::AddressRequest, fences::FenceId};
use driver::{ClientInputs, ClientOutputs};
use model::{
    api::IntentTransfers,
    error::{ApiError, Code},
    ids::{NodeId, Vni},
};
use netd_gossip::seal::GossipKey;
use netd_identity::{Issued, Tls};
use netd_rpc::{
    CHANGE_TIMEOUT, IntentWatch, LocalManager, MAX_REQUESTS,
    message::{ManagerReply, ManagerRequest, NodeAnswer, NodeQuery, NodeReport, QueryText},
};
use netd_support::sync::watch;
use pending::PendingRequest;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::timeout,
};

/// How long a request may wait for its answer, connecting included.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Most queries from a manager that may be in flight.
const MAX_QUERIES: usize = 16;

#[derive(Debug)]
pub struct DispatcherClientConfig {
    pub me: NodeId,
    /// Version of netd.
    pub version: String,
    pub tls: Arc<Tls>,
    /// Managers known when the node joined; newer ones are in the intent.
    pub seed_managers: Vec<SocketAddr>,
    /// The local manager, if any.
    pub local: watch::Receiver<Option<LocalManager>>,
    /// Where the client publishes each intent that it receives.
    pub intent: IntentWatch,
}

type ManagerQuery = (NodeQuery, oneshot::Sender<NodeAnswer>);

/// A shared handle to the stream, which ends when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct DispatcherClient {
    report: watch::Sender<Option<NodeReport>>,
    requests: mpsc::Sender<PendingRequest>,
    connected: watch::Receiver<bool>,
    acked_version: watch::Receiver<u64>,
    intent_transfers: watch::Receiver<IntentTransfers>,
    keys: watch::Receiver<Vec<GossipKey>>,
    prefer: watch::Sender<Option<SocketAddr>>,
    leader: watch::Receiver<Option<NodeId>>,
    duplicate: watch::Receiver<Option<ApiError>>,
    gossiped: Arc<watch::Sender<BTreeMap<NodeId, SocketAddr>>>,
    address_changed: Arc<Notify>,
    discovered: Arc<watch::Sender<Vec<SocketAddr>>>,
}

impl DispatcherClient {
    /// Starts the client. The receiver yields the managers' queries.
    pub fn start(config: DispatcherClientConfig) -> (DispatcherClient, mpsc::Receiver<ManagerQuery>) {
        let (query_sender, queries) = mpsc::channel(MAX_QUERIES);
        let (requests, request_receiver) = mpsc::channel(MAX_REQUESTS);
        let report = watch::Sender::new(None);
        let connected = watch::Sender::new(false);
        let acked_version = watch::Sender::new(0);
        let intent_transfers = watch::Sender::new(IntentTransfers::default());
        let keys = watch::Sender::new(Vec::new());
        let prefer = watch::Sender::new(None);
        let leader = watch::Sender::new(None);
        let duplicate = watch::Sender::new(None);

        let handle = DispatcherClient {
            duplicate: duplicate.subscribe(),
            report: report.clone(),
            requests,
            connected: connected.subscribe(),
            acked_version: acked_version.subscribe(),
            intent_transfers: intent_transfers.subscribe(),
            keys: keys.subscribe(),
            prefer: prefer.clone(),
            leader: leader.subscribe(),
            gossiped: Arc::default(),
            address_changed: Arc::default(),
            discovered: Arc::default(),
        };

        let inputs = ClientInputs {
            report: report.subscribe(),
            requests: request_receiver,
            preferred: prefer.subscribe(),
            gossiped: handle.gossiped.subscribe(),
            discovered: handle.discovered.subscribe(),
            address_changed: handle.address_changed.clone(),
        };
        let outputs = ClientOutputs {
            queries: query_sender,
            connected,
            acked: acked_version,
            transfers: intent_transfers,
            keys,
            leader,
            duplicate,
        };

        netd_support::sync::spawn(driver::run(config, inputs, outputs));
        (handle, queries)
    }

    /// Sends this node's report. The last one is resent after each reconnect.
    pub fn report(&self, report: NodeReport) {
        self.report.send_if_modified(|old| {
            let changed = old.as_ref() != Some(&report);
            *old = Some(report);
            changed
        });
    }

    /// Requests another address block and returns its number. The updated intent arrives separately.
    pub async fn request_block(&self, vni: Vni) -> Result<u32, ApiError> {
        match self.request(ManagerRequest::NeedBlock { vni }).await? {
            ManagerReply::Block { number } => Ok(number),
            _ => Err(wrong_reply()),
        }
    }

    /// Gives address blocks back to the managers. The updated intent arrives separately.
    pub async fn release_blocks(&self, vni: Vni, blocks: BTreeSet<u32>) -> Result<(), ApiError> {
        match self.request(ManagerRequest::ReleaseBlocks { vni, blocks }).await? {
            ManagerReply::Released => Ok(()),
            _ => Err(wrong_reply()),
        }
    }

    /// Takes or returns single addresses. Returns the revision of the intent that has the result.
    pub async fn request_addresses(&self, vni: Vni, request: AddressRequest) -> Result<u64, ApiError> {
        match self.request(ManagerRequest::Addresses { vni, request }).await? {
            ManagerReply::Addresses { revision } => Ok(revision),
            _ => Err(wrong_reply()),
        }
    }

    /// Returns a revision that was the newest at some moment during the call.
    pub(crate) async fn lease(&self, limit: Duration) -> Result<u64, ApiError> {
        match self.request_within(limit, ManagerRequest::Lease).await? {
            ManagerReply::Revision(revision) => Ok(revision),
            _ => Err(wrong_reply()),
        }
    }

    /// Asks the leader to lift a fence, and waits at most `limit` for its reply.
    pub(crate) async fn lift_fence(&self, limit: Duration, fence: FenceId) -> Result<(), ApiError> {
        self.request_within(limit, ManagerRequest::LiftFence(fence))
            .await
            .map(drop)
    }

    /// Sends a GET request to a manager's API. Returns the HTTP status and the JSON body.
    pub async fn query(&self, path: impl Into<String>) -> Result<(u16, String), ApiError> {
        self.query_within(REQUEST_TIMEOUT, path.into()).await
    }

    /// Like [`Self::query`], for a relayed change.
    pub async fn relay_change(&self, encoded: String) -> Result<(u16, String), ApiError> {
        self.query_within(CHANGE_TIMEOUT, encoded).await
    }

    async fn query_within(&self, limit: Duration, path: String) -> Result<(u16, String), ApiError> {
        let query = ManagerRequest::Query { path: QueryText(path) };
        match self.request_within(limit, query).await? {
            ManagerReply::Query { status, body } => Ok((status, body.0)),
            _ => Err(wrong_reply()),
        }
    }

    /// Asks for a new certificate.
    pub async fn renew(&self, csr: String) -> Result<Issued, ApiError> {
        match self.request(ManagerRequest::Renew { csr }).await? {
            ManagerReply::Certificate(issued) => Ok(issued),
            _ => Err(wrong_reply()),
        }
    }

    /// Asks to be taken out of the cluster.
    pub async fn leave(&self) -> Result<(), ApiError> {
        self.request(ManagerRequest::Leave).await.map(|_| ())
    }

    /// Requests the Raft id for an empty log. `old` is this node's id in the intent.
    pub async fn raft_id(&self, old: u64) -> Result<u64, ApiError> {
        match self.request(ManagerRequest::Raft { old }).await? {
            ManagerReply::Raft { id } => Ok(id),
            _ => Err(wrong_reply()),
        }
    }

    /// Moves the stream to a manager, if it can be reached there.
    pub fn prefer(&self, addr: SocketAddr) {
        self.prefer.send_replace(Some(addr));
    }

    /// Sets the managers' addresses from gossip, which learns of a move before the log does. Reconnects if the current
    /// manager has moved.
    pub fn set_gossiped(&self, gossiped: BTreeMap<NodeId, SocketAddr>) {
        self.gossiped.send_if_modified(|old| {
            let changed = *old != gossiped;
            *old = gossiped;
            changed
        });
    }

    /// Adds candidate manager addresses.
    pub fn set_discovered(&self, found: Vec<SocketAddr>) {
        self.discovered.send_replace(found);
    }

    /// Reconnects after this node's address changed or its manager died, instead of waiting for the stream to time out.
    pub fn reconnect(&self) {
        self.address_changed.notify_one();
    }

    /// The leader, according to the connected manager.
    pub fn leader(&self) -> Option<NodeId> {
        *self.leader.borrow()
    }

    pub fn leader_changes(&self) -> watch::Receiver<Option<NodeId>> {
        self.leader.clone()
    }

    /// The refusal that this node gets if another host with its identity is connected. The client then ends.
    pub fn duplicate(&self) -> watch::Receiver<Option<ApiError>> {
        self.duplicate.clone()
    }

    /// Waits briefly for a manager's first answer, and returns whether it was [`Self::duplicate`]'s refusal.
    pub(crate) async fn is_refused_as_duplicate(&self) -> bool {
        const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
        // The channel closes with the refusal.
        let _ = timeout(FIRST_ANSWER_TIMEOUT, self.connected().wait_for(|connected| *connected)).await;
        self.duplicate.borrow().is_some()
    }

    /// Subscribes to whether a stream to a manager is open.
    pub fn connected(&self) -> watch::Receiver<bool> {
        self.connected.clone()
    }

    /// Subscribes to the version up to which all living nodes have received this node's gossip.
    pub fn acked_version(&self) -> watch::Receiver<u64> {
        self.acked_version.clone()
    }

    /// Waits until [`Self::acked_version`] reaches `version`. Returns `false` if it does not within `limit`.
    pub(crate) async fn wait_for_ack(&self, version: u64, limit: Duration) -> bool {
        let mut acked = self.acked_version();
        matches!(
            timeout(limit, acked.wait_for(|acked| *acked >= version)).await,
            Ok(Ok(_))
        )
    }

    /// Counts of full and incremental intent transfers.
    pub fn intent_transfers(&self) -> IntentTransfers {
        *self.intent_transfers.borrow()
    }

    /// The gossip keys; the first one encrypts. Empty until a manager sends them.
    pub fn keys(&self) -> watch::Receiver<Vec<GossipKey>> {
        self.keys.clone()
    }

    async fn request(&self, request: ManagerRequest) -> Result<ManagerReply, ApiError> {
        self.request_within(REQUEST_TIMEOUT, request).await
    }

    async fn request_within(&self, limit: Duration, request: ManagerRequest) -> Result<ManagerReply, ApiError> {
        let unavailable = |what: &str| {
            ApiError::new(
                Code::Unavailable,
                format!("no manager answers: {what}"),
                "netctl status\nlook at the managers' netd too",
            )
        };

        let exchange = async {
            let (tx, rx) = oneshot::channel();
            let sent = self.requests.send((request, tx)).await;
            sent.map_err(|_| unavailable("the stream has ended"))?;
            rx.await.map_err(|_| unavailable("the connection broke"))?
        };
        timeout(limit, exchange)
            .await
            .unwrap_or_else(|_| Err(unavailable(&format!("none within {} s", limit.as_secs()))))
    }
}

fn wrong_reply() -> ApiError {
    ApiError::new(
        Code::Internal,
        "the manager's reply does not match the request",
        "run the same version of netd on all nodes",
    )
}
