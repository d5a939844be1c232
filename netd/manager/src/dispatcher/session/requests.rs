//! Executes a node's requests concurrently, at most [`MAX_REQUESTS`] at a time.

use std::sync::Arc;

use cluster::fences::FenceId;
use model::{
    error::{ApiError, Code},
    ids::NodeId,
};
use netd_identity::Csr;
use netd_rpc::{
    MAX_REQUESTS,
    message::{ManagerReply, ManagerRequest},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::dispatcher::Dispatcher;

/// The query for a task's secrets and configs, whose reply takes up to 11 MiB.
const LARGE_QUERY: &str = "/internal/task-files/";
/// Most large replies that wait for one node. Further queries wait before they run.
const MAX_LARGE: usize = 2;

/// A request's share of the limits, held until the session takes the reply.
struct Permits {
    _request: OwnedSemaphorePermit,
    _large_reply: Option<OwnedSemaphorePermit>,
}

/// A request's id and its reply.
type FinishedRequest = (u64, Result<ManagerReply, ApiError>);

/// The requests in progress on one node's stream.
pub(super) struct RunningRequests {
    permits: Arc<Semaphore>,
    large: Arc<Semaphore>,
    sender: mpsc::Sender<(FinishedRequest, Permits)>,
    finished: mpsc::Receiver<(FinishedRequest, Permits)>,
}

impl RunningRequests {
    pub(super) fn new() -> RunningRequests {
        let (sender, finished) = mpsc::channel(MAX_REQUESTS);
        let permits = Arc::new(Semaphore::new(MAX_REQUESTS));
        RunningRequests {
            permits,
            large: Arc::new(Semaphore::new(MAX_LARGE)),
            sender,
            finished,
        }
    }

    /// Starts a request in its own task, which runs to its end even if the stream closes. Fails if the node has too
    /// many.
    pub(super) fn start(
        &self,
        dispatcher: &Dispatcher,
        node: NodeId,
        id: u64,
        request: ManagerRequest,
    ) -> Result<(), ApiError> {
        let is_large = matches!(&request, ManagerRequest::Query { path } if path.0.contains(LARGE_QUERY));
        let dispatcher = dispatcher.clone();
        self.spawn(
            node,
            id,
            is_large,
            async move { execute(&dispatcher, node, request).await },
        )
    }

    fn spawn(
        &self,
        node: NodeId,
        id: u64,
        is_large: bool,
        reply: impl Future<Output = Result<ManagerReply, ApiError>> + Send + 'static,
    ) -> Result<(), ApiError> {
        let permit = self.permits.clone().try_acquire_owned().map_err(|_| {
            let message = format!("node {node} already has {MAX_REQUESTS} requests in progress");
            ApiError::new(Code::Unavailable, message, "again in a second")
        })?;

        let sender = self.sender.clone();
        let large = self.large.clone();
        netd_support::sync::spawn(async move {
            let permits = Permits {
                _request: permit,
                _large_reply: if is_large {
                    large.acquire_owned().await.ok()
                } else {
                    None
                },
            };
            let finished = (id, reply.await);
            let _ = sender.send((finished, permits)).await;
        });
        Ok(())
    }

    /// Waits for the next reply, and releases its permits.
    pub(super) async fn finished(&mut self) -> Option<FinishedRequest> {
        self.finished.recv().await.map(|(finished, _permits)| finished)
    }
}

async fn execute(dispatcher: &Dispatcher, node: NodeId, request: ManagerRequest) -> Result<ManagerReply, ApiError> {
    let backend = &dispatcher.backend;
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
        ManagerRequest::Addresses { vni, request } => {
            let revision = backend.request_addresses(node, vni, request).await?;
            Ok(ManagerReply::Addresses { revision })
        }
        ManagerRequest::Query { path } => {
            let (status, body) = backend.query(node, path.0).await;
            Ok(ManagerReply::Query {
                status,
                body: body.into(),
            })
        }
        ManagerRequest::Lease => backend.lease().await.map(ManagerReply::Revision),
        // A node lifts no fence but its own.
        ManagerRequest::LiftFence(fence) => backend
            .lift_fence(FenceId { node, ..fence })
            .await
            .map(ManagerReply::Revision),
        ManagerRequest::Survived(survivor) => backend.meet(node, survivor).await.map(ManagerReply::Revision),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unread_replies_hold_back_further_requests() {
        let mut requests = RunningRequests::new();
        let start = |requests: &RunningRequests, is_large| {
            requests.spawn(NodeId(1), 0, is_large, async { Ok(ManagerReply::Released) })
        };
        for n in 1..=MAX_REQUESTS {
            start(&requests, n < MAX_REQUESTS).unwrap();
            tokio::task::yield_now().await;
        }
        assert_eq!(requests.finished.len(), MAX_LARGE + 1, "the small reply passes");
        assert_eq!(start(&requests, false).unwrap_err().code, Code::Unavailable);
        for _ in 0..MAX_REQUESTS {
            assert!(requests.finished().await.unwrap().1.is_ok());
        }
        start(&requests, true).unwrap();
    }
}
