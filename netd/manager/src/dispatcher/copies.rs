//! Detects a second host that runs with a copy of a node's disk, and so with its identity.
//!
//! Each run of netd picks a random *instance* number. A stream with a new number comes from a restarted node or from a
//! copy. The dispatcher then probes the old stream: if that still answers, the newcomer is a copy and is refused.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use model::{
    ApiError, Code, NodeId,
    problem::{Cause, Problem},
};
use netd_rpc::message::{DUPLICATE, NodeQuery};

use super::Dispatcher;

/// Longest wait for the old stream. A node that has rebooted with another address waits so long.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a refusal shows as a problem of the node. A refused copy stops dialling, so nothing says when it is gone.
const PROBLEM_LIFETIME: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct Copies {
    /// The run of netd that has last opened each node's stream.
    instances: BTreeMap<NodeId, u64>,
    /// When a copy of each node was last refused, and the message for the user.
    refused: BTreeMap<NodeId, (Instant, Problem)>,
}

impl Dispatcher {
    /// Fails if the stream from `from` comes from a copy of `node`. Call it for a member of the cluster, before the new
    /// stream replaces the old one. `instance` is 0 for releases that send none.
    pub(super) async fn refuse_copy(&self, node: NodeId, instance: u64, from: SocketAddr) -> Result<(), ApiError> {
        let known = self.lock().copies.instances.get(&node).copied();
        let is_another_run = instance != 0 && known.is_some_and(|known| known != instance);
        let is_copy = is_another_run && self.still_answers(node).await;
        if !is_copy {
            self.lock().copies.instances.insert(node, instance);
            return Ok(());
        }

        let name = self
            .backend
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
            "the leader sees two hosts with the identity of {name} ({node}): it keeps {first}, and has refused {second}"
        );
        let advice = format!("on {second}, reset the copy: netctl cluster leave");
        tracing::warn!("{message}");
        state.copies.refused.insert(
            node,
            (
                Instant::now(),
                Problem::new(&message, &advice).caused_by(Cause::Membership),
            ),
        );
        Err(ApiError::new(Code::Conflict, message, advice)
            .because(DUPLICATE)
            .about("node", node))
    }

    /// Whether the node's existing stream is alive. The content of the answer does not matter.
    async fn still_answers(&self, node: NodeId) -> bool {
        let mut changes = self.changed();
        let closed = async { while self.is_connected(node) && changes.changed().await.is_ok() {} };
        tokio::select! {
            () = closed => false,
            // Any answer will do. Every release knows this query, and it reads no large table.
            answer = self.ask(node, NodeQuery::PortsInUse, PROBE_TIMEOUT) => answer.is_ok(),
        }
    }

    /// Returns a problem for each node of which a copy was refused recently.
    pub(crate) fn recent_copies(&self) -> BTreeMap<NodeId, Problem> {
        let refused = &mut self.lock().copies.refused;
        refused.retain(|_, (at, _)| at.elapsed() < PROBLEM_LIFETIME);
        refused
            .iter()
            .map(|(node, (_, problem))| (*node, problem.clone()))
            .collect()
    }
}
