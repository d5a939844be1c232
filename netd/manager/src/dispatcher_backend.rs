//! Connects the manager's two network servers to its Raft log: implements [`DispatcherBackend`] for the dispatcher,
//! which serves the nodes' streams, and [`Inbox`] for the Raft transport.

use std::{
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use cluster::{
    addresses::AddressRequest,
    nat,
    state::{Applied, Command, NewNode, State},
    upgrade,
};
use futures_util::future::BoxFuture;
use model::{ApiError, Code, Intent, NodeId, Vni, api::NodeHealth, intent::Role};
use netd_identity::{CertificateSigner, ClusterSecrets, Csr, Issued, PeerId, Subject, admit_manager};
use netd_raft::peer::Message;
use netd_rpc::IntentWatch;
use netd_support::sync::watch;

use crate::{
    Manager,
    dispatcher::{DispatcherBackend, Leader, Newcomer, PeerStream},
    leader_client,
    own_node::OwnNode,
    raft_transport::{Inbox, LogPosition},
    store::Store,
};

pub(crate) struct ManagerBackend {
    /// Weak, because the manager owns the dispatcher. Calls fail once the manager is gone.
    manager: Weak<Manager>,
    node: Arc<OwnNode>,
    intent: IntentWatch,
}

impl ManagerBackend {
    pub(crate) fn new(manager: Weak<Manager>, node: Arc<OwnNode>, intent: IntentWatch) -> ManagerBackend {
        ManagerBackend { manager, node, intent }
    }

    fn manager(&self) -> Result<Arc<Manager>, ApiError> {
        self.manager.upgrade().ok_or_else(|| {
            ApiError::new(
                Code::Unavailable,
                "this node is no manager any more",
                "netctl cluster members",
            )
        })
    }

    fn refuse_on_loopback(&self) -> Result<(), ApiError> {
        let Some(loopback) = self.node.addresses.borrow().loopback() else {
            return Ok(());
        };
        let message =
            format!("the manager advertises {loopback}, which no other host reaches, so its cluster has one node");
        let hint = "on the manager, with an address that this host reaches: netctl cluster advertise ADDR";
        Err(ApiError::new(Code::Conflict, message, hint)
            .because("wrong_state")
            .about("cluster", "self"))
    }

    /// Records that a node which has just joined is behind NAT. That needs encryption, which may have been turned off
    /// since the intent `before`. If it fails, a new node is removed again.
    async fn mark_behind_nat(&self, node: NodeId, before: &Intent) -> Result<(), ApiError> {
        let patch = nat::mark_behind_nat(node);
        let marked = self.propose(Command::SetFields { patch, command: None }).await;
        if marked.is_err() && !before.nodes.contains_key(&node) {
            self.propose(Command::RemoveNode { node }).await?;
        }
        marked.map(drop)
    }

    async fn propose(&self, command: Command) -> Result<Applied, ApiError> {
        Ok(self.manager()?.propose(command).await?.1)
    }
}

impl DispatcherBackend for ManagerBackend {
    fn intent(&self) -> watch::Receiver<Arc<Intent>> {
        self.intent.watch()
    }

    fn secrets(&self) -> Result<Arc<ClusterSecrets>, ApiError> {
        let manager = self.manager()?;
        manager.secrets.now(&manager.store)
    }

    fn certify(&self, csr: Csr, node: NodeId, role: Role) -> BoxFuture<'_, Result<Issued, ApiError>> {
        Box::pin(async move {
            let manager = self.manager()?;
            let secrets = self.secrets()?;
            let intent = self.intent.now();
            let signer = CertificateSigner {
                ca: &secrets.ca,
                tls: &manager.tls,
                outside: &intent.settings.external_ca,
                life: Duration::from_millis(intent.settings.cert_expiry_ms),
            };
            let cluster = intent.cluster.clone();
            Ok(signer.certify(&csr, &Subject { cluster, node, role }).await?)
        })
    }

    fn add_node(&self, node: Newcomer) -> BoxFuture<'_, Result<NodeId, ApiError>> {
        Box::pin(async move {
            self.refuse_on_loopback()?;
            let before = self.manager()?.store.with(State::intent);
            upgrade::admit(&before, &node.hostname, node.version.as_deref())?;
            if node.behind_nat {
                nat::check_join(&before.fields, &node.hostname, node.role)?;
            }

            let command = Command::Join {
                node: NewNode {
                    hostname: node.hostname,
                    role: node.role,
                    key: node.key,
                    rpc: node.rpc,
                },
                secret: node.secret,
                availability: node.availability,
            };
            match self.propose(command).await? {
                Applied::Node(id) if node.behind_nat => self.mark_behind_nat(id, &before).await.map(|()| id),
                Applied::Node(id) => Ok(id),
                other => Err(ApiError::internal("joining", format!("the log answered {other:?}"))),
            }
        })
    }

    fn remove_node(&self, node: NodeId) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            self.propose(Command::RemoveNode { node }).await?;
            Ok(())
        })
    }

    fn need_block(&self, node: NodeId, vni: Vni) -> BoxFuture<'_, Result<u32, ApiError>> {
        Box::pin(async move {
            self.manager()?.await_survivors().await?;
            self.manager()?.check_encrypted(vni)?;

            let command = Command::AssignBlock { node, vni };
            self.manager()?.record_peers_for(&command).await?;
            match self.propose(command).await? {
                Applied::Block(number) => Ok(number),
                other => Err(ApiError::internal("a block", format!("the log answered {other:?}"))),
            }
        })
    }

    fn release_blocks(&self, node: NodeId, vni: Vni, blocks: Vec<u32>) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            self.propose(Command::ReleaseBlocks { node, vni, blocks }).await?;
            Ok(())
        })
    }

    fn request_addresses(
        &self,
        node: NodeId,
        vni: Vni,
        request: AddressRequest,
    ) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move { self.manager()?.request_addresses(node, vni, request).await })
    }

    fn lease(&self) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async {
            let manager = self.manager()?;
            manager.settle().await?;
            Ok(manager.store.with(|state| state.intent().revision))
        })
    }

    fn lift_fence(&self, fence: cluster::fences::FenceId) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async { Ok(self.manager()?.propose(Command::LiftFence(fence)).await?.0) })
    }

    fn meet(&self, node: NodeId, survivor: Box<cluster::recovery::Survivor>) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move { self.manager()?.meet(node, survivor).await })
    }

    fn query(&self, node: NodeId, path: String) -> BoxFuture<'_, (u16, String)> {
        (self.node.query)(self.node.router.clone(), node, path)
    }

    fn gossip_of(&self, node: NodeId) -> Option<SocketAddr> {
        if node == self.node.me {
            return Some(self.node.addresses.borrow().gossip);
        }
        self.node.node_row(&self.node.facts(), node).map(|row| row.gossip)
    }

    fn health(&self, node: NodeId) -> NodeHealth {
        if node == self.node.me {
            return NodeHealth::Ready;
        }
        let facts = self.node.facts();
        if cluster::view::is_stuck(&facts, node) {
            return NodeHealth::Unknown;
        }
        facts.health.get(&node).copied().unwrap_or(NodeHealth::Unknown)
    }

    fn leader(&self) -> watch::Receiver<Leader> {
        match self.manager.upgrade() {
            Some(manager) => manager.leader(),
            // Ends at once: its sender is gone.
            None => watch::channel(Leader::Nobody).1,
        }
    }

    fn raft_id(&self, node: NodeId, old: u64) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move { self.manager()?.raft_id(node, old).await })
    }

    fn raft(&self, stream: PeerStream, peer: PeerId, from: u64, to: u64) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(async move {
            let peers = self.manager().map_err(std::io::Error::other)?.peers.clone();
            peers.accept(stream, peer, from, to).await
        })
    }

    fn http(&self, stream: PeerStream, peer: PeerId) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(async move {
            admit_manager(&self.intent.now(), &peer).map_err(std::io::Error::other)?;
            leader_client::serve_http(stream, peer, self.node.router.clone()).await
        })
    }
}

impl Inbox for Store {
    fn message(&self, message: Message) -> bool {
        Store::message(self, message)
    }

    fn unreachable(&self, raft: u64) {
        self.input(netd_raft::node::Input::Unreachable { id: raft });
    }

    fn snapshot_sent(&self, raft: u64, arrived: bool) {
        self.input(netd_raft::node::Input::SnapshotSent { id: raft, arrived });
    }

    fn round_trip(&self, raft: u64, took: std::time::Duration) {
        self.input(netd_raft::node::Input::RoundTrip { id: raft, took });
    }

    fn standing(&self) -> LogPosition {
        let status = self.status();
        LogPosition {
            term: status.term,
            last_index: status.last_index,
            applied: status.applied,
        }
    }
}
