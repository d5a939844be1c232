//! Arranges the problems of a status so that each cause is told once.

use std::collections::BTreeMap;

use crate::NodeId;

use super::{Cause, Problem, Subject};

/// One cause, and all that follows from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProblemGroup {
    /// The cause. Its remedies end the consequences too.
    pub problem: Problem,
    /// The nodes that have this same problem. Empty if it belongs to no node.
    pub nodes: Vec<NodeId>,
    /// What waits for an unavailable node. Their remedies are for the case that the node never returns, and may give
    /// data up.
    pub consequences: Vec<Problem>,
}

impl ProblemGroup {
    fn new(problem: &Problem) -> ProblemGroup {
        ProblemGroup {
            problem: problem.clone(),
            nodes: Vec::from_iter(problem.node),
            consequences: Vec::new(),
        }
    }

    /// Whether its cause is an unavailable node.
    pub fn is_unavailable_node(&self) -> bool {
        unavailable_node(&self.problem).is_some()
    }
}

/// Returns the node, if this problem says that the node itself is unavailable.
fn unavailable_node(problem: &Problem) -> Option<NodeId> {
    match problem.cause {
        Cause::NodeUnavailable { node } if problem.subject == Subject::Node && problem.node == Some(node) => Some(node),
        _ => None,
    }
}

/// Lists each problem once. The unavailable nodes come first, each with its consequences, and the other problems
/// follow in their order. Several nodes that have the same problem share one group.
pub fn group_by_cause(problems: &[Problem]) -> Vec<ProblemGroup> {
    // The first problem about an unavailable node heads its group.
    let mut by_node = BTreeMap::new();
    for problem in problems {
        if let Some(node) = unavailable_node(problem) {
            by_node.entry(node).or_insert_with(|| ProblemGroup::new(problem));
        }
    }

    let mut others: Vec<ProblemGroup> = Vec::new();
    let mut position_in_others = BTreeMap::new();
    for problem in problems {
        if let Cause::NodeUnavailable { node } = problem.cause
            && let Some(group) = by_node.get_mut(&node)
        {
            if group.problem != *problem {
                group.consequences.push(problem.clone());
            }
            continue;
        }

        let on_any_node = Problem {
            node: None,
            ..problem.clone()
        };
        let position = *position_in_others.entry(on_any_node).or_insert(others.len());
        match others.get_mut(position) {
            // A status lists the problems of one node together, so a repetition is the last entry.
            Some(group) if group.nodes.last() == problem.node.as_ref() => {}
            Some(group) => group.nodes.extend(problem.node),
            None => others.push(ProblemGroup::new(problem)),
        }
    }

    by_node.into_values().chain(others).collect()
}
