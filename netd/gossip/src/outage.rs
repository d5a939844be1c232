//! Detects and describes *outages*: a node's host is up, but netd or its task runner, netd-run, is not.
//!
//! netd may be stopped, or *locked*, which means that it waits for the key to decrypt its state.
//!
//! Such a node keeps its tasks and their traffic. `cluster::node_monitor` decides when it gets no new ones.
//!
//! 1. After 2 s the leader records the outage in the node's field `outage`. Placement then gives the node no new slots,
//!    and moves none. A missing netd-run is reported only after 10 s, and is then recorded at once.
//! 2. After 10 s the leader takes back the slots that have no endpoint there. A slot whose task must not run twice goes
//!    only if it was assigned after the node's stream had ended.
//! 3. The leader clears the field when the node has a stream again, and lacks nothing.

use model::{
    EndpointRow, Intent, NodeId, Outage, ServiceSpec,
    api::NodeHealth,
    problem::{Cause, Problem},
    verdict::Condition,
};

use crate::facts::{Facts, endpoints_of};

/// Returns the outage of `node` according to this node's own probes, its [verdicts](crate::verdict).
///
/// A verdict misses a stopped netd-run on a node without tasks. Only the leader learns of that, from the node's report.
pub fn observed(facts: &Facts, node: NodeId) -> Option<Outage> {
    let verdict = facts.verdicts.get(&node);
    if verdict.is_some_and(|verdict| verdict.is_locked) {
        return Some(Outage::NetdLocked);
    }
    if facts.health.get(&node) == Some(&NodeHealth::DaemonDown) {
        return Some(Outage::NetdStopped);
    }
    verdict
        .is_some_and(|verdict| verdict.has(Condition::RunnerSilent))
        .then_some(Outage::NoRunner)
}

/// Returns the outage of `node` if it keeps tasks of `spec` from starting there.
pub fn affecting(facts: &Facts, node: NodeId, spec: &ServiceSpec) -> Option<Outage> {
    observed(facts, node).filter(|outage| outage.affects(spec))
}

/// Returns the endpoints on nodes without a running netd, each with its node and the outage. They still get
/// traffic, but nothing updates their kernel's rules.
pub fn frozen_endpoints(facts: &Facts) -> impl Iterator<Item = (NodeId, Outage, &EndpointRow)> {
    let frozen = facts
        .health
        .iter()
        .filter(|(_, health)| **health == NodeHealth::DaemonDown)
        .filter_map(|(node, _)| Some((*node, observed(facts, *node)?)));
    frozen.flat_map(|(node, outage)| endpoints_of(facts, node).map(move |endpoint| (node, outage, endpoint.row)))
}

/// The problem of a node whose netd is stopped or locked. Such a node cannot report it itself.
pub fn problem(intent: &Intent, facts: &Facts, node: NodeId) -> Option<Problem> {
    let outage = observed(facts, node).filter(|outage| *outage != Outage::NoRunner)?;
    Some(describe(&intent.nodes.get(&node)?.hostname, outage))
}

/// Says what an outage means for the node with this host name.
pub fn describe(hostname: &str, outage: Outage) -> Problem {
    let message = if outage == Outage::NoRunner {
        format!("netd-run on {hostname} does not answer")
    } else {
        format!(
            "{} on {hostname}, so the node gets no new tasks, and loses the connections that it sends to tasks \
             which have ended since",
            outage.cause()
        )
    };
    Problem::new(message, outage.remedy())
}

/// Says what a task or an update waits for, such as "waits for n3, where netd is locked".
pub fn describe_wait(intent: &Intent, node: NodeId, outage: Outage) -> Problem {
    let host = intent.nodes.get(&node).map_or("its node", |node| &node.hostname);
    Problem::new(format!("waits for {host}, where {}", outage.cause()), outage.remedy())
        .caused_by(Cause::NodeUnavailable { node })
}
