//! Keeps a cluster compatible with both releases during a rolling upgrade.
//!
//! The cluster's [format](model::format) is the release whose commands and fields its Raft log may hold. A manager
//! stops at a command that it cannot decode, even at one that the state machine would refuse. So the leader checks
//! each command before it proposes it, and only the operator raises the format, once all nodes are upgraded.
//!
//! Finishing an upgrade also records the *older sharers*: services that may have shared their files before release 0.5.
//! They are exempt from that release's rule which keeps two copies of one program off the same files.

mod data_notices;
mod finish;
#[cfg(test)]
pub(crate) mod tests;

pub use data_notices::data_notices;
use model::{
    ApiError, Code, Intent, NodeId, Release,
    api::{NodeHealth, UpgradeView},
    fields::{ClusterFields, ObjectPatch},
    format::{self, CURRENT, FINISH_COMMAND, PREVIOUS},
};

pub use finish::{Finish, Readiness};

use crate::{
    rows::Facts,
    state::{Command, listed},
    view::node_row,
};

/// Refuses a command that some member could not read, now or after a downgrade.
pub fn check_command(intent: &Intent, command: &Command) -> Result<(), ApiError> {
    let Some(needed) = command.requirement() else {
        return Ok(());
    };
    let format = format_set_by(command).unwrap_or(format::of(intent));
    if format < needed.release {
        let what = format!("the field {}", needed.field);
        return Err(format::upgrade_unfinished_error(&what, needed.release, format));
    }
    Ok(())
}

/// The format that `cluster init` or `cluster upgrade --finish` sets. The other fields of that command may need it.
fn format_set_by(command: &Command) -> Option<Release> {
    let mut fields = ClusterFields::default();
    if let Command::SetFields {
        patch: ObjectPatch::Cluster(patch),
        ..
    } = command
    {
        patch.apply(&mut fields);
    }
    fields.format
}

/// Refuses a node that cannot read the cluster's format, or that is too old to run beside this release.
pub fn admit(intent: &Intent, hostname: &str, version: Option<&str>) -> Result<(), ApiError> {
    let release = version.and_then(Release::read);
    let needed = format::of(intent).max(PREVIOUS);
    if release >= Some(needed) {
        return Ok(());
    }

    let version = version.unwrap_or("of an unknown release");
    let message = format!("{hostname} runs netd {version:.40}, and this cluster needs {needed} or newer");
    let mut hint = format!("upgrade netd on {hostname} to {needed}");
    if release < Some(PREVIOUS) {
        hint.push_str("; skip no release on the way, as docs/reference/upgrade-notes.md describes");
    }
    Err(ApiError::new(Code::Unsupported, message, hint))
}

/// Returns an error for each member that gossips a version which the cluster does not admit.
pub fn refused_nodes(intent: &Intent, facts: &Facts) -> impl Iterator<Item = ApiError> {
    intent.nodes.iter().filter_map(|(id, node)| {
        let row = node_row(facts, *id)?;
        admit(intent, &node.hostname, Some(&row.version)).err()
    })
}

/// The state of the upgrade as the node `me` sees it.
pub fn view(intent: &Intent, facts: &Facts, me: NodeId) -> UpgradeView {
    let mut view = UpgradeView::default();
    view.release = CURRENT.to_string();
    view.format = format::of(intent).to_string();
    view.finished = format::of(intent) >= CURRENT;
    if !view.finished {
        let others = intent.nodes.iter().filter(|(id, _)| **id != me);
        let obstacles = others.filter_map(|(id, node)| reason_to_wait(facts, *id, &node.hostname));
        view.waits_for = obstacles.collect();
        view.missing_protections = finish::missing_protections(intent);
    }
    view
}

/// Explains why the upgrade must wait for `node`. Returns `None` if it is up and runs this release.
fn reason_to_wait(facts: &Facts, node: NodeId, hostname: &str) -> Option<String> {
    match node_row(facts, node) {
        Some(row) if Release::read(&row.version) < Some(CURRENT) => Some(format!("{hostname} runs {}", row.version)),
        Some(_) if facts.health.get(&node) == Some(&NodeHealth::Ready) => None,
        // Its row proves nothing: the node may be in the middle of a downgrade.
        _ => Some(format!("{hostname} does not answer")),
    }
}

/// Refuses to finish the upgrade if it waits for any node.
pub fn refuse_obstacles(waits_for: Vec<String>) -> Result<(), ApiError> {
    if !waits_for.is_empty() {
        let message = format!("the upgrade to {CURRENT} cannot be finished: {}", listed(waits_for));
        let hint = format!("start netd {CURRENT} on each of these nodes, or remove the node\n{FINISH_COMMAND}");
        let refusal = ApiError::new(Code::Conflict, message, hint);
        return Err(refusal.because("wrong_state").about("cluster", "self"));
    }
    Ok(())
}
