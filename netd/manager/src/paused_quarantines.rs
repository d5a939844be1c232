//! Records in the log which nodes without netd still trust a network's addresses. [`pause`] has the effects.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{
    addresses::pause,
    state::{Command, State},
};
use model::{ApiError, NodeId, api::NodeHealth};
use netd_gossip::{facts, outage};
use policy::frozen::find_trusting_nodes;

use crate::Manager;

impl Manager {
    /// Pauses the quarantines for the nodes whose netd has stopped, and resumes those that no node needs any more.
    ///
    /// `returned_at` keeps, between rounds, the revision at which each node was first seen back. A node must apply only
    /// that one, since it may never have the newest of a busy cluster.
    pub(crate) async fn follow_pauses(&self, returned_at: &mut BTreeMap<NodeId, u64>) -> Result<(), ApiError> {
        let facts = self.node.facts();
        let intent = self.store.with(State::intent);
        let known = std::mem::take(returned_at);

        let mut ended = BTreeSet::new();
        for &(id, _) in intent.fields.cluster.paused_quarantines.values().flatten() {
            if intent
                .nodes
                .get(&id)
                .is_none_or(|node| node.down && !facts::is_forwarding(&facts, id))
            {
                ended.insert(id);
            } else if id == self.node.me || facts.health.get(&id) == Some(&NodeHealth::Ready) {
                let revision = known.get(&id).copied().unwrap_or(intent.revision);
                returned_at.insert(id, revision);

                let reports = self.dispatcher.snapshot();
                if reports
                    .get(&id)
                    .is_some_and(|received| received.connected && received.report.applied >= revision)
                {
                    ended.insert(id);
                }
            }
        }
        self.record_pauses(&ended).await
    }

    /// Adds the nodes whose netd has stopped to the log's pauses, and removes those in `ended`.
    pub(crate) async fn record_pauses(&self, ended: &BTreeSet<NodeId>) -> Result<(), ApiError> {
        let facts = self.node.facts();
        let (intent, now_ms) = self.store.with(|state| (state.intent(), state.now_ms()));
        let frozen = outage::frozen_endpoints(&facts).map(|(node, _, row)| (node, row));
        let trusting = find_trusting_nodes(&intent, frozen);

        if let Some(patch) = pause::plan_record(&intent, &trusting, |node| ended.contains(&node), now_ms) {
            tracing::debug!(?trusting, "the nodes that pause the reuse of addresses have changed");
            // Use a random id. Taking one from the client's request would shift the ids of its commands on a retry.
            self.propose_as(None, Command::SetFields { patch, command: None })
                .await?;
        }
        Ok(())
    }
}
