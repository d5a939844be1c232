//! Decides when the leader moves slots, the replicas of services, off a node.
//!
//! A whole node is marked down once it has been dead or unfit for a grace period, or if it has no runner to start
//! tasks. Single slots move if their task cannot start there, or has used up its restarts. The inputs are gossip's
//! health, the leader's [verdicts](netd_gossip::verdict) from probing, and the nodes' own reports.

mod failing_starts;
pub(crate) mod outages;
mod stranded;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    Intent, Name, NodeId,
    api::NodeHealth,
    intent::{Availability, SlotSet},
    verdict::{Condition, Fault, Verdict},
};
use netd_util::fault_injection::{self, Mutant};

pub use failing_starts::FailingStarts;
pub use outages::{DaemonView, OutageTimers};
pub use stranded::{is_rejected, unstarted};

use crate::state::Command;

/// How long a returning node stays down while the leader waits to learn whether it has a runner.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for a node to find a new leader, such as a restored one. Gossip has no verdict on a node that it never met.
pub const FIRST_CONTACT: Duration = Duration::from_secs(12);
/// Pause between attempts to move slots that no other node could take.
const AVOID_RETRY: Duration = Duration::from_secs(30);

/// The leader's knowledge of the nodes at one moment.
#[derive(Debug, Clone, Copy)]
pub struct HealthView<'a> {
    pub leader: NodeId,
    /// From gossip.
    pub health: &'a BTreeMap<NodeId, NodeHealth>,
    pub verdicts: &'a BTreeMap<NodeId, Verdict>,
    /// Nodes that have reported to this leader.
    pub reported: &'a BTreeSet<NodeId>,
    /// Nodes that report no runner.
    pub idle: &'a BTreeSet<NodeId>,
}

impl HealthView<'_> {
    /// Whether the `doubted` nodes are no more than the healthy ones. If most nodes seem unfit, the fault is more
    /// likely the leader's or the network's, and a move would only harm.
    fn are_doubts_credible(&self, intent: &Intent, doubted: &BTreeSet<NodeId>) -> bool {
        let healthy = intent.nodes.iter().filter(|(id, node)| {
            let has_fault = self.verdicts.get(id).is_some_and(|verdict| verdict.fault.is_some());
            let is_down = node.down || self.health.get(id) == Some(&NodeHealth::Down);
            !is_down && !has_fault && !doubted.contains(id)
        });
        doubted.len() <= healthy.count()
    }

    /// Returns the health by which placement treats `node`.
    fn effective_health(&self, node: NodeId, doubted: &BTreeSet<NodeId>, are_doubts_credible: bool) -> NodeHealth {
        let health = if node == self.leader {
            NodeHealth::Ready
        } else {
            self.health.get(&node).copied().unwrap_or(NodeHealth::Unknown)
        };

        if !doubted.contains(&node) {
            health
        } else if are_doubts_credible {
            NodeHealth::Down
        } else if health == NodeHealth::Down {
            // Only the doubt says that it is down, so it gets the grace of a stopped daemon.
            NodeHealth::DaemonDown
        } else {
            health
        }
    }

    /// Whether the tunnel of `node` reaches no peer, while it can still run tasks.
    fn is_only_isolated(&self, node: NodeId) -> bool {
        self.verdicts
            .get(&node)
            .is_some_and(|verdict| verdict.has(Condition::Isolated) && !verdict.has(Condition::RunsNothing))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MonitorAction {
    LogHealth {
        node: NodeId,
        health: NodeHealth,
    },
    LogMissingRunner {
        node: NodeId,
    },
    /// Propose [`Command::SetNodeDown`]. The action repeats until the intent shows the change.
    SetDown {
        node: NodeId,
        down: bool,
    },
}

/// Slots of a service that have used up their restarts on a node, or cannot start there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExhaustedSlots {
    pub service: Name,
    pub node: NodeId,
    pub slots: SlotSet,
}

impl ExhaustedSlots {
    /// The command that moves them to other nodes.
    pub fn command(&self) -> Command {
        let ExhaustedSlots { service, node, slots } = self.clone();
        Command::Avoid { service, node, slots }
    }
}

/// The leader's timers. Drop them on losing leadership: a new leader starts every grace period anew.
#[derive(Debug, Default)]
pub struct NodeMonitor {
    /// Each node's health, and since when it has had it.
    since: BTreeMap<NodeId, (NodeHealth, Duration)>,
    /// The last answered attempt to move exhausted slots, and its time.
    attempts: BTreeMap<(Name, NodeId), (SlotSet, Duration)>,
    /// Isolated nodes that stay up beyond their grace, because they run a task that cannot move.
    spared: BTreeSet<NodeId>,
}

impl NodeMonitor {
    /// Decides which nodes may have tasks. Call it periodically, because graces expire without an event.
    pub fn handle_health(&mut self, now: Duration, intent: &Intent, view: HealthView<'_>) -> Vec<MonitorAction> {
        let doubted = doubted_nodes(view.verdicts);
        let are_doubts_credible = view.are_doubts_credible(intent, &doubted);
        let health_of = |node| view.effective_health(node, &doubted, are_doubts_credible);
        let without_runner = without_runner(intent, view.idle, health_of);

        let mut actions = Vec::new();
        self.spared.clear();
        self.since.retain(|id, _| intent.nodes.contains_key(id));
        for (&node, entry) in &intent.nodes {
            let health = health_of(node);
            let (last, since) = self.since.entry(node).or_insert((health, now));
            if *last != health {
                actions.push(MonitorAction::LogHealth { node, health });
                *last = health;
                *since = now;
            }

            let grace = match health {
                NodeHealth::Unknown if view.reported.contains(&node) => {
                    *since = now;
                    continue;
                }
                NodeHealth::Unknown => intent.settings.node_grace() + FIRST_CONTACT,
                NodeHealth::Down if fault_injection::on(Mutant::SkipGrace) => Duration::ZERO,
                NodeHealth::Down => intent.settings.node_grace(),
                // The log is older than this silence. The node may have left the cluster since the backup.
                NodeHealth::DaemonDown if intent.fields.node(node).unmet => {
                    intent.settings.node_grace() + FIRST_CONTACT
                }
                NodeHealth::DaemonDown => intent.settings.daemon_grace(),
                NodeHealth::Ready if entry.down && !view.reported.contains(&node) => REPORT_TIMEOUT,
                NodeHealth::Ready => Duration::ZERO,
            };

            let down = health != NodeHealth::Ready || without_runner.contains(&node);
            if entry.down == down || now.saturating_sub(*since) < grace {
                continue;
            }
            if down && view.is_only_isolated(node) && stranded::has_bound_slot(intent, node) {
                self.spared.insert(node);
                continue;
            }

            if without_runner.contains(&node) {
                actions.push(MonitorAction::LogMissingRunner { node });
            }
            actions.push(MonitorAction::SetDown { node, down });
        }
        actions
    }

    /// Returns the service, node and number of each slot that can leave an isolated node on which others must stay.
    pub fn evacuated(&self, intent: &Intent) -> Vec<(Name, NodeId, u32)> {
        self.spared
            .iter()
            .flat_map(|node| stranded::evacuable_slots(intent, *node))
            .collect()
    }

    /// Takes all exhausted slots, and returns those to move now.
    pub fn handle_exhausted(
        &mut self,
        now: Duration,
        intent: &Intent,
        mut exhausted: BTreeMap<(Name, NodeId), SlotSet>,
    ) -> Vec<ExhaustedSlots> {
        self.attempts.retain(|key, _| exhausted.contains_key(key));
        if intent.nodes.len() < 2 {
            return Vec::new();
        }

        exhausted.retain(|key, slots| {
            let last = self.attempts.get(key);
            last.is_none_or(|(tried, at)| tried != slots || now.saturating_sub(*at) >= AVOID_RETRY)
        });
        exhausted
            .into_iter()
            .map(|((service, node), slots)| ExhaustedSlots { service, node, slots })
            .collect()
    }

    /// The log has moved these slots, or found no node for them. Without this call they are due again at once.
    pub fn handle_answered(&mut self, now: Duration, tried: ExhaustedSlots) {
        self.attempts.insert((tried.service, tried.node), (tried.slots, now));
    }
}

/// The nodes whose tasks should move, although neither their hosts nor their tasks are known to be dead.
fn doubted_nodes(verdicts: &BTreeMap<NodeId, Verdict>) -> BTreeSet<NodeId> {
    verdicts
        .iter()
        .filter(|(_, verdict)| verdict.is_unfit() || matches!(verdict.fault, Some(Fault::Hung | Fault::Silent)))
        .map(|(id, _)| *id)
        .collect()
}

/// Idle nodes to exclude from placement because they have no runner. If no node has one, none is excluded, and `service
/// ps` tells the user what to start.
fn without_runner(intent: &Intent, idle: &BTreeSet<NodeId>, health: impl Fn(NodeId) -> NodeHealth) -> BTreeSet<NodeId> {
    let any_node_can_run = intent.nodes.iter().any(|(id, node)| {
        node.availability == Availability::Active && !idle.contains(id) && health(*id) == NodeHealth::Ready
    });
    if any_node_can_run {
        idle.clone()
    } else {
        BTreeSet::new()
    }
}
