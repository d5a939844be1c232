//! Waits until every living node has applied a revision.

use model::{
    ApiError,
    api::{Convergence, NodeProgress},
};

use super::{Poller, format_seconds, not_converged, note_once};
use crate::{
    context::{Context, WaitArgs},
    progress::Progress,
};

/// How far a revision has spread among the nodes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NodesProgress {
    /// Every live node has applied the revision.
    pub(crate) done: bool,
    /// Live nodes that have applied it.
    pub(crate) have: usize,
    pub(crate) living: usize,
    /// Live nodes that lag, each with its message.
    pub(crate) lag: Vec<String>,
    /// Dead nodes, which are reported to the user but not waited for.
    pub(crate) dead: Vec<String>,
}

pub(crate) fn nodes_progress(convergence: &Convergence) -> NodesProgress {
    let label = |node: &NodeProgress| format!("{} ({})", node.id, node.hostname);
    let living: Vec<&NodeProgress> = convergence.nodes.iter().filter(|node| node.living).collect();
    let lag: Vec<String> = living
        .iter()
        .filter(|node| node.applied < convergence.revision)
        .map(|node| {
            let mut text = format!(
                "{} has applied {} of {}",
                label(node),
                node.applied,
                convergence.revision
            );
            if !node.problems.is_empty() {
                text.push_str(": ");
                text.push_str(&node.problems.join("; "));
            }
            text
        })
        .collect();

    NodesProgress {
        done: convergence.converged,
        have: living.len() - lag.len(),
        living: living.len(),
        lag,
        dead: convergence
            .nodes
            .iter()
            .filter(|node| !node.living && !node.still_serves)
            .map(label)
            .collect(),
    }
}

/// Waits until every living node has applied `revision`. The others are named on standard error.
///
/// # Errors
/// [`Code::NotConverged`] naming the living nodes that lag.
pub(crate) async fn until_applied(
    cx: &Context,
    args: &WaitArgs,
    revision: u64,
    progress: &mut Progress,
) -> Result<NodesProgress, ApiError> {
    let convergence = poll_until_converged(cx, args, revision, progress).await?;
    note_absent_nodes(&convergence, progress);
    Ok(nodes_progress(&convergence))
}

/// Names the nodes that were not waited for, and the guards that they lack.
pub(super) fn note_absent_nodes(convergence: &Convergence, progress: &mut Progress) {
    let dead = nodes_progress(convergence).dead;
    let mut notes = Vec::from_iter(
        dead.iter()
            .map(|node| format!("note: {node} is down and was not waited for")),
    );
    for node in &convergence.nodes {
        if node.still_serves {
            notes.push(format!(
                "note: {} ({}) applies no changes and was not waited for",
                node.id, node.hostname
            ));
        }
        notes.extend(
            node.missing_guards
                .iter()
                .map(|missing| format!("warning: {}", node.describe_missing(missing))),
        );
    }

    for note in notes {
        note_once(&note, progress);
    }
}

pub(super) async fn poll_until_converged(
    cx: &Context,
    args: &WaitArgs,
    revision: u64,
    progress: &mut Progress,
) -> Result<Convergence, ApiError> {
    let mut poller = Poller::new(args.timeout);
    let path = format!("/v1/convergence?revision={revision}");

    loop {
        let outcome = cx.client.get::<Convergence>(&path).await;
        let timeout_error = match outcome {
            Ok(convergence) => {
                let nodes = nodes_progress(&convergence);
                if nodes.done {
                    return Ok(convergence);
                }
                progress.set_status(&format!(
                    "revision {revision}: {} of {} living nodes",
                    nodes.have, nodes.living
                ));
                not_converged(
                    format!(
                        "accepted as revision {revision}, but after {} not every living node has it: {}",
                        format_seconds(poller.waited()),
                        nodes.lag.join("; ")
                    ),
                    "netctl status",
                )
            }
            // The change is committed, so retry through a leader change or daemon restart.
            Err(e) if e.retryable => {
                progress.set_status(&format!("revision {revision}: {}", e.message));
                not_converged(
                    format!(
                        "accepted as revision {revision}, but its progress cannot be read: {}",
                        e.message
                    ),
                    "netctl status",
                )
            }
            Err(e) => return Err(e),
        };
        if !poller.wait().await {
            return Err(timeout_error);
        }
    }
}
