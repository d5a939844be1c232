//! Asks the living nodes, and reports how far each has come with the intent.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::join_all;
use ipnet::IpNet;
use model::{
    ApiError, Code, Intent, NodeId,
    api::{Convergence, NodeHealth, NodeProgress},
    problem::error_lines,
    verdict::Fault,
};
use netd_gossip::facts::Facts;
use netd_rpc::message::{NodeAnswer, NodeQuery};

use crate::{Manager, ReceivedReport, dispatcher::AskError};

/// How long a living node has to answer a question.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a question to a silent node waits for gossip's verdict. Gossip takes up to 5 s to confirm a death.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(7);
/// How often the wait for a node's answer checks whether that node has died.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Why a node has given no answer to a query.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error("it is not connected")]
    NotConnected,
    #[error(transparent)]
    Unanswered(#[from] AskError),
    /// The node has tried, and says why it has failed.
    #[error("{0}")]
    Failed(String),
}

/// Turns [`NodeAnswer::Failed`] into an error.
pub(crate) fn fail_if_reported(answer: Result<NodeAnswer, AskError>) -> Result<NodeAnswer, QueryError> {
    match answer? {
        NodeAnswer::Failed { why } => Err(QueryError::Failed(why)),
        answer => Ok(answer),
    }
}

impl Manager {
    /// Each node's progress towards `revision`.
    pub fn progress(&self, revision: u64, intent: &Intent, facts: &Facts, me: NodeId) -> Convergence {
        let reports = self.dispatcher.snapshot();
        let mut copies = self.dispatcher.recent_copies();
        let nodes: Vec<NodeProgress> = intent
            .nodes
            .iter()
            .map(|(id, node)| {
                let report = reports.get(id);

                let reported = report.map(|received| &received.report);
                let mut problems = reported
                    .map(|report| report.problem_details.clone())
                    .unwrap_or_default();
                let mut seen_by_leader = Vec::from_iter(copies.remove(id));
                let seen_as = report
                    .filter(|received| received.connected)
                    .and_then(|received| received.from);
                seen_by_leader.extend(
                    seen_as.and_then(|from| netd_gossip::verdict::undeclared_nat(intent, facts, *id, from.ip())),
                );
                problems.extend_from_slice(&seen_by_leader);

                let living = is_living(facts, me, *id, report);
                NodeProgress {
                    id: *id,
                    hostname: node.hostname.clone(),
                    living,
                    still_serves: false,
                    missing_guards: Vec::new(),
                    applied: report.map_or(0, |received| received.report.applied),
                    problems: error_lines(&problems),
                    problem_details: problems,
                    seen_by_leader: error_lines(&seen_by_leader),
                    datapath: report
                        .map(|received| received.report.datapath.clone())
                        .unwrap_or_default(),
                }
            })
            .collect();

        Convergence {
            revision,
            converged: self.has_converged(revision, facts, &nodes),
            nodes,
        }
    }

    /// This node, and the others that can be expected to answer.
    pub(crate) fn living_nodes(&self) -> Vec<NodeId> {
        let facts = self.node.facts();
        let reports = self.dispatcher.snapshot();

        let intent = self.node.intent();
        let nodes = intent.nodes.keys().copied();
        nodes
            .filter(|node| is_living(&facts, self.node.me, *node, reports.get(node)))
            .collect()
    }

    /// Asks every living node. A node that is found dead meanwhile is left out, as it would have been a moment later.
    pub(crate) async fn ask_all(&self, ask: NodeQuery) -> Vec<(NodeId, Result<NodeAnswer, QueryError>)> {
        self.ask_each(self.living_nodes(), ask).await
    }

    /// Like [`Manager::ask_all`], for some of the living nodes.
    pub(crate) async fn ask_each(
        &self,
        nodes: Vec<NodeId>,
        ask: NodeQuery,
    ) -> Vec<(NodeId, Result<NodeAnswer, QueryError>)> {
        let asks = nodes.into_iter().map(|node| self.ask_while_living(node, ask.clone()));
        join_all(asks).await.into_iter().flatten().collect()
    }

    pub(crate) async fn ask_while_living(
        &self,
        node: NodeId,
        ask: NodeQuery,
    ) -> Option<(NodeId, Result<NodeAnswer, QueryError>)> {
        let answer = async {
            let verdict_due = tokio::time::Instant::now() + VERDICT_TIMEOUT;
            let answer = self.dispatcher.ask(node, ask, QUERY_TIMEOUT).await;
            if answer.is_err() {
                tokio::time::sleep_until(verdict_due).await;
            }
            (node, fail_if_reported(answer))
        };
        self.while_living(node, answer).await
    }

    /// Waits for a node's `answer`. Returns `None` once the node is found dead, or without its netd.
    pub(crate) async fn while_living<T>(&self, node: NodeId, answer: impl Future<Output = T>) -> Option<T> {
        let mut answer = pin!(answer);
        loop {
            // Polled, because a wait on the facts would wake one future for each node at each change.
            if let Ok(answer) = tokio::time::timeout(LIVENESS_CHECK_INTERVAL, answer.as_mut()).await {
                return Some(answer);
            }

            let health = self.node.facts().health.get(&node).copied();
            if node != self.node.me && matches!(health, Some(NodeHealth::Down | NodeHealth::DaemonDown)) {
                return None;
            }
        }
    }

    /// Subnets that living nodes use outside of netd.
    pub async fn host_routes(&self) -> Result<HostSubnets, ApiError> {
        let mut out = HostSubnets::default();
        for (node, answer) in self.ask_all(NodeQuery::HostRoutes).await {
            match answer {
                Ok(NodeAnswer::Routes { subnets, with_peers }) => {
                    out.routed.extend(subnets.into_iter().map(|subnet| (node, subnet)));
                    out.with_peers.extend(with_peers);
                }
                Err(why) => {
                    return Err(ApiError::new(
                        Code::Unavailable,
                        format!("{node} cannot report which subnets it routes: {why}"),
                        "netctl node ls",
                    ));
                }
                Ok(_) => {
                    return Err(ApiError::internal(
                        "routes",
                        format!("{node} sent an unexpected answer"),
                    ));
                }
            }
        }
        Ok(out)
    }
}

/// The subnets that the nodes' hosts use.
#[derive(Debug, Default)]
pub struct HostSubnets {
    pub routed: Vec<(NodeId, IpNet)>,
    /// The subnets of the default pools in which some host talks to an address.
    pub with_peers: Vec<IpNet>,
}

/// Whether `node` can be expected to apply changes and answer queries, so that callers should wait for it.
pub(crate) fn is_living(facts: &Facts, me: NodeId, node: NodeId, report: Option<&Arc<ReceivedReport>>) -> bool {
    if node == me {
        return true;
    }
    match facts.health.get(&node) {
        Some(NodeHealth::Ready) => !cluster::view::is_stuck(facts, node),
        // While gossip has no opinion on a node, its open stream shows that it lives.
        Some(NodeHealth::Unknown) | None => report.is_some_and(|received| received.connected),
        Some(_) => false,
    }
}

/// Whether a node that applies no changes still forwards traffic.
pub(crate) fn still_serves(intent: &Intent, facts: &Facts, node: NodeId) -> bool {
    match facts.health.get(&node) {
        // A node also counts as down if its tasks are gone, while its kernel answers and forwards to other nodes.
        Some(NodeHealth::Down) => {
            let fault = facts.verdicts.get(&node).and_then(|verdict| verdict.fault);
            fault.is_some_and(Fault::means_node_down)
        }
        // Gossip has no opinion on a node that died before this manager started.
        Some(NodeHealth::Unknown) | None => intent.nodes.get(&node).is_some_and(|node| !node.down),
        Some(_) => true,
    }
}
