//! Copies the outside machines that nodes report into the log, so that every manager's allocator skips the same
//! addresses (`netd/cluster/src/outside_peers.rs`).
//!
//! The leader does so only before a command that allocates. Outside packets alone therefore never write to the log.

use std::time::Duration;

use cluster::{
    addresses::AddressChange,
    outside_peers::{self, PeerReport},
    state::{Command, State},
};
use model::{ApiError, Intent, NodeId, api::Collisions};

use crate::Manager;

/// How long an allocation waits for nodes to look for peers in a new network.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

impl Manager {
    /// Lists the outside machines that the nodes report.
    pub fn collisions(&self, intent: &Intent) -> Collisions {
        self.with_peer_reports(|reports| outside_peers::summarize(intent, reports))
    }

    /// Brings the log's peers up to date, if `command` allocates an address.
    pub(crate) async fn record_peers_for(&self, command: &Command) -> Result<(), ApiError> {
        if !self.store.with(|state| state.allocates_addresses(command)) {
            return Ok(());
        }

        let intent = self.store.with(State::intent);
        let reported = self.await_peer_reports(outside_peers::networks_revision(&intent), requesting_node(command));
        if tokio::time::timeout(REPORT_TIMEOUT, reported).await.is_err() {
            tracing::debug!("allocating before every node has looked for outside machines");
        }

        let intent = self.store.with(State::intent);
        if let Some(patch) = self.with_peer_reports(|reports| outside_peers::plan_record(&intent, reports)) {
            // Use a random id. Taking one from the client's request would shift the ids of its commands on a retry.
            self.propose_as(None, Command::SetFields { patch, command: None })
                .await?;
        }
        Ok(())
    }

    /// Waits until the nodes have looked at the networks of `revision`. A stack creates its services right after its
    /// networks. A node that is still starting delays only its own request.
    async fn await_peer_reports(&self, revision: u64, requester: Option<NodeId>) {
        let lags = |node: NodeId, report: &PeerReport| {
            report.revision < revision && (report.revision > 0 || requester == Some(node))
        };

        let mut changes = self.dispatcher.changed();
        while self.with_peer_reports(|reports| reports.iter().any(|(node, report)| lags(*node, report))) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Calls `read` with the reports of the connected nodes.
    fn with_peer_reports<T>(&self, read: impl FnOnce(&[(NodeId, &PeerReport)]) -> T) -> T {
        let snapshot = self.dispatcher.snapshot();
        let connected = snapshot.iter().filter(|(_, received)| received.connected);
        let reports = connected.filter_map(|(node, received)| Some((*node, received.report.peers.as_ref()?)));
        read(&Vec::from_iter(reports))
    }
}

fn requesting_node(command: &Command) -> Option<NodeId> {
    match command {
        Command::AssignBlock { node, .. }
        | Command::Addresses {
            change: AddressChange::Request(node, _),
            ..
        } => Some(*node),
        _ => None,
    }
}
