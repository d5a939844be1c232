//! Waits until a change that narrows access holds wherever traffic is served.
//!
//! A node whose netd is stopped applies no change, and commands do not wait for it. But its kernel still serves, so a
//! command that has closed something must not report success while that node lacks the guard.

use std::time::Duration;

use model::{
    Name, NodeId,
    api::{Convergence, GuardOwner},
};

use super::{
    Poller,
    nodes::{note_absent_nodes, poll_until_converged},
    not_converged,
};
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    progress::Progress,
};

/// How long to wait for such a node. In this time a restarting netd is back, or a host that shuts down is found dead.
const STOPPED_NODE_TIMEOUT: Duration = Duration::from_secs(15);

/// Like [`until_enforced`], for the guards of one service.
pub(crate) async fn until_service_guarded(cx: &Context, args: &WaitArgs, revision: u64, name: &Name) -> CommandResult {
    until_enforced(cx, args, revision, &[GuardOwner::Service(name.clone())]).await
}

/// Waits until every living node has applied `revision`, and no other node serves without a guard of `owners`.
/// With `--detach`, it returns at once.
pub(crate) async fn until_enforced(
    cx: &Context,
    args: &WaitArgs,
    revision: u64,
    owners: &[GuardOwner],
) -> CommandResult {
    if args.detach {
        return Ok(());
    }

    let mut progress = Progress::new(cx.out);
    let mut convergence = poll_until_converged(cx, args, revision, &mut progress).await?;
    let mut poller = Poller::new(args.timeout.min(STOPPED_NODE_TIMEOUT));
    while let Err(error) = check_guards(&convergence, owners) {
        progress.set_status("waiting for a node whose netd applies no changes");
        if !poller.wait().await {
            return Err(error);
        }
        convergence = poll_until_converged(cx, args, revision, &mut progress).await?;
    }

    note_absent_nodes(&convergence, &mut progress);
    Ok(())
}

/// Names the guards that `nodes` lack, before they are removed. Nobody tracks those of a removed node.
pub(crate) async fn warn_of_missing_guards(cx: &Context, nodes: &[String]) {
    // Without a leader, the removal itself reports the error.
    let Ok(convergence) = cx.client.get::<Convergence>("/v1/convergence?revision=0").await else {
        return;
    };
    for node in &convergence.nodes {
        let is_named = |text: &String| {
            let is_hostname = convergence.nodes.iter().any(|other| other.hostname == *text);
            if is_hostname {
                node.hostname == *text
            } else {
                NodeId::certain(text).or(text.parse().ok()) == Some(node.id)
            }
        };
        if !nodes.iter().any(is_named) {
            continue;
        }
        for missing in &node.missing_guards {
            let message = node.describe_missing(missing);
            crate::output::stderr(&format!(
                "warning: {message}. Its removal does not end that, so shut that host down\n"
            ));
        }
    }
}

/// Fails if a node still serves without a guard of `owners`.
pub(super) fn check_guards(convergence: &Convergence, owners: &[GuardOwner]) -> CommandResult {
    let mut lines = Vec::new();
    let mut remedies = Vec::new();
    for node in convergence.nodes.iter().filter(|node| node.still_serves) {
        for missing in &node.missing_guards {
            if missing.owners.iter().any(|owner| owners.contains(owner)) {
                lines.push(node.describe_missing(missing));
                remedies.push(node.remedy());
            }
        }
    }
    if lines.is_empty() {
        return Ok(());
    }

    remedies.dedup();
    let message = match convergence.revision {
        // The command has changed nothing, and only checks an earlier change.
        0 => lines.join("\n"),
        revision => format!("accepted as revision {revision}, but {}", lines.join("\n")),
    };
    Err(not_converged(message, &remedies.join("\n")))
}
