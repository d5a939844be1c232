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
    state::{Command, State, listed},
    view::node_row,
};

/// Refuses a command that some member could not read, now or after a downgrade.
pub fn check_command(state: &State, facts: &Facts, command: &Command) -> Result<(), ApiError> {
    let needed = command.requirement();
    let intent = state.intent();

    // The format cannot protect members of 0.1 and 0.2, which may remain if this manager has skipped a release.
    // A command has a requirement exactly if it needs a release after 0.2.
    let is_too_new_for_0_2 = needed.is_some();
    if locks_out_early_release(state, command, is_too_new_for_0_2)
        && let Some(refusal) = refused_nodes(&intent, facts).next()
    {
        return Err(refusal);
    }

    let Some(needed) = needed else {
        return Ok(());
    };
    let format = format_set_by(command).unwrap_or(format::of(&intent));
    if format < needed.release {
        let what = format!("the field {}", needed.field);
        return Err(format::upgrade_unfinished_error(&what, needed.release, format));
    }
    Ok(())
}

/// Whether this is the log's first command that release 0.2 cannot decode, or its first that 0.1 cannot.
fn locks_out_early_release(state: &State, command: &Command, is_too_new_for_0_2: bool) -> bool {
    if is_too_new_for_0_2 {
        // Release 0.2 knows nothing of `model::fields`, so it can read the log until that has held such a field.
        state.fields_release().is_none()
    } else {
        let log_is_readable_by_0_1 = !state.has_newer_commands();
        command.is_too_new_for_0_1() && log_is_readable_by_0_1
    }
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
///
/// A joining node of release 0.1 sends no version.
pub fn admit(intent: &Intent, hostname: &str, version: Option<&str>) -> Result<(), ApiError> {
    let version = version.unwrap_or("0.1");
    let release = Release::read(version);
    let needed = format::of(intent).max(PREVIOUS);
    if release >= Some(needed) {
        return Ok(());
    }

    let message = format!("{hostname} runs netd {version:.40}, and this cluster needs {needed} or newer");
    // An upgrade must pass through every release. All releases are 0.x, so the hint counts only minor numbers.
    // An unreadable version counts as 0.1.
    let Release(_, running_minor) = release.unwrap_or(Release(0, 1));
    let Release(_, needed_minor) = needed;
    let steps: Vec<String> = (running_minor + 1..=needed_minor)
        .map(|minor| Release(0, minor).to_string())
        .collect();
    let mut hint = format!("upgrade netd on {hostname} to {}", steps.join(", then "));
    if steps.len() > 1 {
        hint.push_str("; bring all older nodes to one release before the next, as docs/guides/upgrades.md describes");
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
