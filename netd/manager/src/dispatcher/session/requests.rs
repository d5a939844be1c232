//! Executes a node's requests concurrently, at most [`MAX_REQUESTS`] at a time.

use std::sync::Arc;

use model::{
    error::{ApiError, Code},
    ids::NodeId,
};
use netd_identity::Csr;
use netd_rpc::{
    MAX_REQUESTS,
    message::{ManagerReply, ManagerRequest},
};
use tokio::sync::{Semaphore, mpsc};

use crate::dispatcher::Dispatcher;

/// A request's id and its reply.
type FinishedRequest = (u64, Result<ManagerReply, ApiError>);

pub(super) struct RunningRequests {
    permits: Arc<Semaphore>,
    sender: mpsc::Sender<FinishedRequest>,
    finished: mpsc::Receiver<FinishedRequest>,
}

impl RunningRequests {
    pub(super) fn new() -> RunningRequests {
        let (sender, finished) = mpsc::channel(MAX_REQUESTS);
        let permits = Arc::new(Semaphore::new(MAX_REQUESTS));
        RunningRequests {
            permits,
            sender,
            finished,
        }
    }

    /// The request runs to its end even if the stream closes.
    pub(super) fn start(&self, dispatcher: &Dispatcher, node: NodeId, id: u64, request: ManagerRequest) {
        let (dispatcher, sender) = (dispatcher.clone(), self.sender.clone());
        let permit = self.permits.clone().try_acquire_owned();
        tokio::spawn(async move {
            let reply = match permit {
                Ok(_permit) => execute(&dispatcher, node, request).await,
                Err(_) => Err(ApiError::new(
                    Code::Unavailable,
                    format!("node {node} already has {MAX_REQUESTS} requests in progress"),
                    "again in a second",
                )),
            };
            let _ = sender.send((id, reply)).await;
        });
    }

    pub(super) async fn finished(&mut self) -> Option<FinishedRequest> {
        self.finished.recv().await
    }
}

async fn execute(dispatcher: &Dispatcher, node: NodeId, request: ManagerRequest) -> Result<ManagerReply, ApiError> {
    let backend = &dispatcher.port;
    match request {
        ManagerRequest::NeedBlock { vni } => {
            let number = backend.need_block(node, vni).await?;
            Ok(ManagerReply::Block { number })
        }
        ManagerRequest::ReleaseBlocks { vni, blocks } => {
            let blocks = blocks.into_iter().collect();
            backend
                .release_blocks(node, vni, blocks)
                .await
                .map(|()| ManagerReply::Released)
        }
        ManagerRequest::Query { path } => {
            let (status, body) = backend.query(node, path.0).await;
            Ok(ManagerReply::Query {
                status,
                body: body.into(),
            })
        }
        ManagerRequest::Raft { old } => backend.raft_id(node, old).await.map(|id| ManagerReply::Raft { id }),
        ManagerRequest::Leave => backend.remove_node(node).await.map(|()| ManagerReply::Left),
        ManagerRequest::Renew { csr } => {
            let intent = backend.intent().borrow().clone();
            let csr = Csr::parse(&csr)?;
            let known = intent.nodes.get(&node).filter(|n| n.key == csr.key());
            let role = known.map(|n| n.role).ok_or_else(|| {
                ApiError::new(
                    Code::Forbidden,
                    format!("the request is not made with the key that {node} joined with"),
                    "netctl cluster leave\nthen join again",
                )
            })?;
            Ok(ManagerReply::Certificate(backend.certify(csr, node, role).await?))
        }
    }
}
