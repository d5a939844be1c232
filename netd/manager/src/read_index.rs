//! Linearizable reads on any manager, by Raft's read index (Ongaro, Raft thesis, 6.4).

use http_body_util::Full;
use hyper::body::Bytes;
use model::NodeId;

use crate::{Manager, dispatcher::Leader, leader_client::SETTLED_PATH, store::ProposeError};

impl Manager {
    /// Waits until this node shows every write acknowledged so far. The leader confirms its leadership with a majority.
    /// A follower gets the read index from the leader and waits to apply it.
    pub async fn settle(&self) -> Result<(), ProposeError> {
        let leader = self.leader().borrow().clone();
        match leader {
            Leader::Other { node, addr } => {
                let index = self
                    .fetch_read_index(node, &addr)
                    .await
                    .map_err(ProposeError::Unavailable)?;
                self.store.reached(index).await;
            }
            // This manager may have just been elected without knowing it yet.
            Leader::Me | Leader::Nobody => drop(self.store.settle().await?),
        }
        self.catch_up();
        Ok(())
    }

    /// Asks the leader for its commit index.
    async fn fetch_read_index(&self, node: NodeId, addr: &str) -> Result<u64, String> {
        let to = addr.parse().map_err(|_| format!("{addr} is not an address"))?;
        let request = hyper::Request::get(SETTLED_PATH)
            .header(hyper::header::HOST, "netd")
            .body(Full::new(Bytes::new()))
            .map_err(|e| e.to_string())?;

        let describe_failure = |e| format!("the leader, {node} ({addr}), cannot be asked: {e}");
        let response = self
            .leader_client
            .send(node, to, request)
            .await
            .map_err(describe_failure)?;
        if !response.status().is_success() {
            return Err(format!("{node} is no longer the leader, or no majority answers it"));
        }
        serde_json::from_slice(response.body()).map_err(|e| format!("{node} ({addr}): {e}"))
    }
}
