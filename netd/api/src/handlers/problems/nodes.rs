//! Finds the problems of other nodes, and the nodes that are unavailable.

use std::collections::BTreeMap;

use cluster::view::shown_health;
use model::{
    Intent, NodeId, Outage,
    api::{Convergence, NodeHealth, NodeProgress},
    problem::{Cause, Problem},
};
use netd_gossip::{facts::Facts, outage, verdict};

/// The nodes that are dead, that cannot serve, or that lack netd or netd-run.
pub(super) struct UnavailableNodes(BTreeMap<NodeId, UnavailableNode>);

struct UnavailableNode {
    absence: Absence,
    problem: Problem,
}

/// What a node lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Absence {
    /// Its host is silent or hangs, and its tasks with it.
    Dead,
    /// Its netd runs, but its tasks cannot serve, for example because its tunnel reaches no other node.
    Unfit,
    Outage(Outage),
}

impl UnavailableNodes {
    /// Finds them by the probes of the node `me`, so that no leader is needed.
    pub(super) fn find(intent: &Intent, facts: &Facts, me: NodeId) -> UnavailableNodes {
        let mut unavailable = BTreeMap::new();
        for (&id, node) in &intent.nodes {
            let finding = verdict::reason_not_to_serve(intent, facts, id);
            let (absence, problem) = if id != me && facts.health.get(&id) == Some(&NodeHealth::Down) {
                // The probes may know more than that the host is silent.
                let problem = finding.unwrap_or_else(|| describe_dead_node(&node.hostname));
                (Absence::Dead, problem)
            } else if let Some(problem) = finding.filter(|_| shown_health(facts, me, id) == NodeHealth::Down) {
                (Absence::Unfit, problem)
            } else if let Some(outage) = outage::observed(facts, id) {
                (Absence::Outage(outage), outage::describe(&node.hostname, outage))
            } else {
                continue;
            };

            let problem = problem.caused_by(Cause::NodeUnavailable { node: id }).on_node(id);
            unavailable.insert(id, UnavailableNode { absence, problem });
        }
        UnavailableNodes(unavailable)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Whether this is one of [`Self::problems`].
    pub(super) fn has_problem(&self, problem: &Problem) -> bool {
        let unavailable = problem.node.and_then(|node| self.0.get(&node));
        unavailable.is_some_and(|unavailable| unavailable.problem == *problem)
    }

    /// Whether the tasks that are placed on the node do not serve. Those of a node that only lacks a daemon do.
    pub(super) fn has_lost_tasks(&self, node: NodeId) -> bool {
        let absence = self.0.get(&node).map(|node| node.absence);
        matches!(absence, Some(Absence::Dead | Absence::Unfit))
    }

    /// Returns one problem for each of them.
    pub(super) fn problems(&self) -> Vec<Problem> {
        self.0.values().map(|node| node.problem.clone()).collect()
    }

    /// Marks a problem as one of `node`, and as a consequence if that node's unavailability explains it.
    pub(super) fn attribute(&self, node: NodeId, problem: Problem) -> Problem {
        let is_consequence = self.0.get(&node).is_some_and(|unavailable| match unavailable.absence {
            // Its netd still reports, so its other problems are current, and may be the reason why it is unfit.
            Absence::Unfit => matches!(problem.cause, Cause::Runner | Cause::Probes),
            Absence::Outage(Outage::NoRunner) => problem.cause == Cause::Runner,
            // Whatever its netd has reported last is out of date.
            Absence::Dead | Absence::Outage(_) => true,
        });

        let cause = match problem.cause {
            _ if is_consequence => Cause::NodeUnavailable { node },
            // A worker may send anything, and must not speak for another node.
            Cause::NodeUnavailable { .. } => Cause::Other,
            cause => cause,
        };
        problem.caused_by(cause).on_node(node)
    }
}

/// Does not suggest `node rm`, which takes more thought than a hint has room for if the node has data or a vote.
fn describe_dead_node(hostname: &str) -> Problem {
    Problem::new(
        format!("{hostname} is down"),
        format!("start {hostname}, or restore its network"),
    )
}

/// Returns what `node` has reported, and what others observe of it. A node that hangs, or reaches no manager, cannot
/// report that itself.
pub(crate) fn of_node(intent: &Intent, facts: &Facts, node: NodeId, report: Option<&NodeProgress>) -> Vec<Problem> {
    let mut problems = report.map(|report| report.problem_details.clone()).unwrap_or_default();
    let observed = verdict::problems_of(intent, facts, node);
    for problem in observed.into_iter().chain(outage::problem(intent, facts, node)) {
        if !problems.iter().any(|known| known.message == problem.message) {
            problems.push(problem);
        }
    }
    problems
}

/// Lists the problems of all nodes but `me`.
pub(super) fn list_others(
    intent: &Intent,
    facts: &Facts,
    me: NodeId,
    progress: Option<&Convergence>,
    unavailable: &UnavailableNodes,
) -> Vec<Problem> {
    let reports = progress.iter().flat_map(|progress| &progress.nodes);
    let reports = BTreeMap::from_iter(reports.map(|report| (report.id, report)));

    let mut problems = Vec::new();
    for &node in intent.nodes.keys().filter(|node| **node != me) {
        let report = reports.get(&node).copied();
        // A warning of a node that no longer reports is not worth a look.
        let is_living = report.is_some_and(|report| report.living);
        let shown = of_node(intent, facts, node, report).into_iter();
        let shown = shown.filter(|problem| is_living || problem.is_error());
        problems.extend(shown.map(|problem| unavailable.attribute(node, problem)));
    }
    problems
}

#[cfg(test)]
pub(in crate::handlers) mod tests {
    use model::{
        intent::Node,
        verdict::{Condition, Verdict},
    };

    use super::*;

    pub(in crate::handlers) fn worker(hostname: &str) -> Node {
        let node = serde_json::json!({
            "hostname": hostname, "role": "worker", "availability": "active", "key": [], "down": false,
        });
        serde_json::from_value(node).unwrap()
    }

    /// Node 1 is down, node 2 lacks netd, node 3 lacks netd-run, and node 5 is unfit.
    pub(in crate::handlers::problems) fn some_unavailable() -> UnavailableNodes {
        let absences = [
            (1, Absence::Dead),
            (2, Absence::Outage(Outage::NetdStopped)),
            (3, Absence::Outage(Outage::NoRunner)),
            (5, Absence::Unfit),
        ];
        let nodes = absences.map(|(id, absence)| {
            let problem = Problem::new("it is away", "");
            (NodeId(id), UnavailableNode { absence, problem })
        });
        UnavailableNodes(nodes.into())
    }

    #[test]
    fn a_node_that_answers_is_never_called_down() {
        let mut intent = Intent::default();
        let mut facts = Facts::default();
        for (id, hostname) in [(1, "me"), (2, "isolated"), (3, "silent")] {
            intent.nodes.insert(NodeId(id), worker(hostname));
        }
        let isolated = Verdict {
            conditions: [Condition::Isolated].into(),
            ..Verdict::default()
        };
        facts.verdicts.insert(NodeId(1), isolated.clone());
        facts.verdicts.insert(NodeId(2), isolated);
        facts.health.insert(NodeId(2), NodeHealth::Ready);
        facts.health.insert(NodeId(3), NodeHealth::Down);

        let problems = UnavailableNodes::find(&intent, &facts, NodeId(1)).problems();
        assert_eq!(
            Vec::from_iter(problems.iter().map(|problem| &problem.message)),
            [
                "the tunnel of me reaches no other node",
                "the tunnel of isolated reaches no other node",
                "silent is down"
            ]
        );
    }

    #[test]
    fn only_what_the_absence_explains_is_its_consequence() {
        let away = |id| Cause::NodeUnavailable { node: NodeId(id) };
        for (node, reported, expected) in [
            (1, Cause::Disk, away(1)),
            (2, Cause::Disk, away(2)),
            (3, Cause::Disk, Cause::Disk),
            (3, Cause::Runner, away(3)),
            (5, Cause::Firewall, Cause::Firewall),
            (4, Cause::Runner, Cause::Runner),
            (4, away(1), Cause::Other),
        ] {
            // The reporter's claim to be another node does not count either.
            let problem = Problem::new("x", "").caused_by(reported).on_node(NodeId(9));
            let attributed = some_unavailable().attribute(NodeId(node), problem);
            assert_eq!((attributed.cause, attributed.node), (expected, Some(NodeId(node))));
        }
    }
}
