//! Tells a restarted node from a second host with a copy of its disk: only in the second case does the old stream answer.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use cluster::verdict::SEEN_BY_LEADER;
use model::{ApiError, Code, NodeId, hint};
use netd_rpc::message::{DUPLICATE, NodeQuery};

use super::Dispatcher;

/// Longest wait for the old stream. A node that has rebooted with another address waits so long.
const ANSWER: Duration = Duration::from_secs(2);
/// A refused copy stops asking, so nothing tells when it is gone.
const SHOWN: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct Copies {
    /// The run of netd that has last opened each node's stream.
    instances: BTreeMap<NodeId, u64>,
    refused: BTreeMap<NodeId, (Instant, String)>,
}

impl Dispatcher {
    /// Call it for a member, before its new stream replaces the old one.
    pub(super) async fn refuse_copy(&self, node: NodeId, instance: u64, from: SocketAddr) -> Result<(), ApiError> {
        let known = self.lock().copies.instances.get(&node).copied();
        if instance == 0 || known.is_none_or(|known| known == instance) || !self.still_answers(node).await {
            self.lock().copies.instances.insert(node, instance);
            return Ok(());
        }
        let name = self
            .port
            .intent()
            .borrow()
            .nodes
            .get(&node)
            .map(|node| node.hostname.clone())
            .unwrap_or_default();
        let mut state = self.lock();
        let first = state.nodes.get(&node).and_then(|report| report.from);
        let first = first.map_or("its own".to_owned(), |at| at.ip().to_canonical().to_string());
        let second = from.ip().to_canonical();
        let message = format!(
            "{SEEN_BY_LEADER} two hosts with the identity of {name} ({node}): it keeps {first}, and has refused {second}"
        );
        let advice = format!("on {second}, reset the copy: netctl cluster leave");
        tracing::warn!("{message}");
        state
            .copies
            .refused
            .insert(node, (Instant::now(), hint::inline(&message, &advice)));
        Err(ApiError::new(Code::Conflict, message, advice)
            .because(DUPLICATE)
            .about("node", node))
    }

    async fn still_answers(&self, node: NodeId) -> bool {
        let mut changes = self.changed();
        let closed = async { while self.is_connected(node) && changes.changed().await.is_ok() {} };
        tokio::select! {
            () = closed => false,
            answer = self.ask(node, NodeQuery::HostRoutes, ANSWER) => answer.is_ok(),
        }
    }

    /// A problem for each node of which a copy was refused lately.
    pub(crate) fn recent_copies(&self) -> BTreeMap<NodeId, String> {
        let refused = &mut self.lock().copies.refused;
        refused.retain(|_, (at, _)| at.elapsed() < SHOWN);
        refused
            .iter()
            .map(|(node, (_, problem))| (*node, problem.clone()))
            .collect()
    }
}
