//! Decides when the leader moves slots off a node: it is dead beyond its grace, it is unfit or has no runner, or a
//! task cannot start or has used up its restarts there.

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
    intent::{Availability, Node, SlotSet},
    verdict::{Condition, Fault, Verdict},
};

pub use outages::{DaemonView, OutageTimers};
pub use stranded::{is_rejected, unstarted};

use crate::{
    fault_injection::{self, Mutant},
    state::Command,
};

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

/// The leader's timers. Drop them with the lead: a new leader starts every grace anew.
#[derive(Debug, Default)]
pub struct NodeMonitor {
    /// Each node's health, and since when it has had it.
    since: BTreeMap<NodeId, (NodeHealth, Duration)>,
    /// The last answered attempt to move exhausted slots, and its time.
    attempts: BTreeMap<(Name, NodeId), (SlotSet, Duration)>,
    /// The isolated nodes beyond their grace that are not marked down, since that would stop a task that is bound to them.
    spared: BTreeSet<NodeId>,
}

impl NodeMonitor {
    /// Decides which nodes may have tasks. Call it periodically, because graces expire without an event.
    pub fn handle_health(&mut self, now: Duration, intent: &Intent, view: HealthView<'_>) -> Vec<MonitorAction> {
        let doubted = doubted(view.verdicts);
        // If most nodes seem unfit, the fault is more likely the leader's or the network's, and a move would only harm.
        let others = intent.nodes.iter().filter(|(id, node)| {
            let has_fault = view.verdicts.get(id).is_some_and(|verdict| verdict.fault.is_some());
            !node.down && !doubted.contains(id) && !has_fault && view.health.get(id) != Some(&NodeHealth::Down)
        });
        let heeds_doubt = doubted.len() <= others.count();
        let health_of = |id: NodeId| {
            let known = if id == view.leader {
                NodeHealth::Ready
            } else {
                view.health.get(&id).copied().unwrap_or(NodeHealth::Unknown)
            };
            match known {
                _ if !doubted.contains(&id) => known,
                _ if heeds_doubt => NodeHealth::Down,
                NodeHealth::Down => NodeHealth::DaemonDown,
                _ => known,
            }
        };
        let without_runner = without_runner(intent, view.idle, health_of);
        let mut actions = Vec::new();
        self.spared.clear();
        self.since.retain(|id, _| intent.nodes.contains_key(id));
        for (&node, entry) in &intent.nodes {
            let health = health_of(node);
            let (last, since) = self.since.entry(node).or_insert((health, now));
            if *last != health {
                actions.push(MonitorAction::LogHealth { node, health });
                (*last, *since) = (health, now);
            }
            let grace = match health {
                NodeHealth::Unknown if view.reported.contains(&node) => {
                    *since = now;
                    continue;
                }
                NodeHealth::Unknown => intent.settings.node_grace() + FIRST_CONTACT,
                NodeHealth::Down if fault_injection::on(Mutant::SkipGrace) => Duration::ZERO,
                NodeHealth::Down => intent.settings.node_grace(),
                NodeHealth::DaemonDown => intent.settings.daemon_grace(),
                NodeHealth::Ready if entry.down && !view.reported.contains(&node) => REPORT_TIMEOUT,
                NodeHealth::Ready => Duration::ZERO,
            };
            let down = health != NodeHealth::Ready || without_runner.contains(&node);
            if entry.down != down && now.saturating_sub(*since) >= grace {
                let is_only_isolated = view
                    .verdicts
                    .get(&node)
                    .is_some_and(|verdict| verdict.has(Condition::Isolated) && !verdict.has(Condition::RunsNothing));
                if down && is_only_isolated && stranded::has_bound_slot(intent, node) {
                    self.spared.insert(node);
                    continue;
                }
                if without_runner.contains(&node) {
                    actions.push(MonitorAction::LogMissingRunner { node });
                }
                actions.push(MonitorAction::SetDown { node, down });
            }
        }
        actions
    }

    /// The slots that leave an isolated node one by one, because others must stay there.
    pub fn evacuated(&self, intent: &Intent) -> Vec<(Name, NodeId, u32)> {
        self.spared
            .iter()
            .flat_map(|node| stranded::movable(intent, *node))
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
        let due = |((service, node), slots)| ExhaustedSlots { service, node, slots };
        exhausted.into_iter().map(due).collect()
    }

    /// The log has moved these slots, or found no node for them. Without this call they are due again at once.
    pub fn handle_answered(&mut self, now: Duration, tried: ExhaustedSlots) {
        self.attempts.insert((tried.service, tried.node), (tried.slots, now));
    }
}

/// The nodes whose tasks should move, although neither their hosts nor their tasks are known to be dead.
fn doubted(verdicts: &BTreeMap<NodeId, Verdict>) -> BTreeSet<NodeId> {
    let is_doubted =
        |verdict: &Verdict| verdict.is_unfit() || matches!(verdict.fault, Some(Fault::Hung | Fault::Silent));
    verdicts
        .iter()
        .filter(|(_, verdict)| is_doubted(verdict))
        .map(|(id, _)| *id)
        .collect()
}

/// Idle nodes to exclude from placement because they have no runner. If no node has one, none is excluded, and `service
/// ps` tells the user what to start.
fn without_runner(intent: &Intent, idle: &BTreeSet<NodeId>, health: impl Fn(NodeId) -> NodeHealth) -> BTreeSet<NodeId> {
    let takes = |(id, node): (&NodeId, &Node)| {
        node.availability == Availability::Active && !idle.contains(id) && health(*id) == NodeHealth::Ready
    };
    match intent.nodes.iter().any(takes) {
        true => idle.clone(),
        false => BTreeSet::new(),
    }
}
