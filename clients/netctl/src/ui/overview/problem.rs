//! The overview's entries for problems: one for each cause, with what waits for it.

use model::{
    NodeId,
    api::Status,
    hint,
    problem::{Cause, Problem, ProblemGroup, Subject},
};
use netd_util::text::and_more_in_parens;
use serde::Serialize;

const MAX_NAMED_NODES: usize = 5;

/// A cause, as the top of the page tells it.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ProblemEntry {
    #[serde(flatten)]
    pub remark: Remark,
    pub is_error: bool,
    /// Host names of the first nodes that have it. Empty if it has none, or if its message names the node.
    pub nodes: String,
    /// Whether it belongs to the cluster, and is counted at no node or service.
    pub is_of_cluster: bool,
    /// What waits for an unavailable node. Their remedies are left out, since those may give data up.
    pub consequences: Vec<String>,
}

/// A message, and what to do about it.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Remark {
    pub message: String,
    /// The safest comes first.
    pub remedies: Vec<Remedy>,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Remedy {
    pub text: String,
    /// A command is set apart, so that it can be copied.
    pub is_command: bool,
}

impl Remark {
    pub(super) fn new(problem: &Problem) -> Remark {
        let remedies = problem.remedies.iter().map(|text| Remedy {
            text: text.clone(),
            is_command: hint::is_command(text),
        });
        Remark {
            message: problem.message.clone(),
            remedies: remedies.collect(),
        }
    }
}

impl ProblemEntry {
    /// Returns `None` for a problem that [has its own row](has_own_row).
    pub(super) fn new(group: &ProblemGroup, status: &Status) -> Option<ProblemEntry> {
        let problem = &group.problem;
        if has_own_row(problem) {
            return None;
        }

        let named = if group.is_unavailable_node() {
            &[][..]
        } else {
            &group.nodes
        };
        let first = named.iter().take(MAX_NAMED_NODES).map(|node| hostname(status, *node));
        let nodes = and_more_in_parens(
            Vec::from_iter(first).join(", "),
            named.len().saturating_sub(MAX_NAMED_NODES),
        );
        Some(ProblemEntry {
            remark: Remark::new(problem),
            is_error: problem.is_error(),
            nodes,
            is_of_cluster: group.nodes.is_empty(),
            consequences: group.consequences.iter().map(|wait| wait.message.clone()).collect(),
        })
    }
}

/// Whether the row of its service or route tells the problem.
pub(super) fn has_own_row(problem: &Problem) -> bool {
    let is_told_by_service = matches!(
        problem.cause,
        Cause::Tasks | Cause::Egress | Cause::NodeUnavailable { .. }
    );
    match problem.subject {
        _ if problem.node.is_some() => false,
        Subject::Route { .. } => true,
        Subject::Service { .. } => is_told_by_service && problem.is_error(),
        _ => false,
    }
}

pub(super) fn hostname(status: &Status, node: NodeId) -> String {
    let view = status.nodes.iter().find(|view| view.id == node);
    view.map_or_else(|| node.to_string(), |view| view.hostname.clone())
}
