//! Keeps a cluster compatible with both releases during a rolling upgrade.
//!
//! The cluster's [format](model::format) is the release whose commands and fields its Raft log may hold. A manager
//! stops at a command that it cannot decode, even at one that the state machine would refuse. So the leader checks
//! each command before it proposes it, and only the operator raises the format, once all nodes are upgraded.
//!
//! A cluster that has not even finished its previous upgrade is [on hold](format::is_held), until the command of
//! [`end_of_hold`] releases it.

mod data_notices;
pub mod end_of_hold;
mod finish;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

pub use data_notices::data_notices;
use model::{
    ApiError, Code, Intent, NodeId, Release,
    api::{NodeHealth, UpgradeView},
    fields::{ClusterFields, ObjectPatch},
    format::{self, CURRENT, FINISH_COMMAND, PREVIOUS},
};
use netd_gossip::facts::{Facts, node_row};

pub use finish::{Finish, Readiness};

use crate::state::{Command, listed};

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

/// Refuses a command that a leader [on hold](format::is_held) must not propose.
///
/// It may raise the format, and do what that can need first: remove nodes, and restore the managers' majority.
pub fn check_hold(intent: &Intent, command: &Command) -> Result<(), ApiError> {
    match command {
        Command::IfMatch { command, .. } => check_hold(intent, command),
        Command::RemoveNode { .. } | Command::SetRole { .. } | Command::RenewRaft { .. } | Command::Meet { .. } => {
            Ok(())
        }
        _ if format_set_by(command).is_some() => Ok(()),
        _ => format::refuse_if_held(intent),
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

/// Refuses a program that was built with the `netd-client` of a release before the previous one. It would ignore the
/// rules for data, and its updates would drop the fields that it does not know.
///
/// `header` returns a header of the request. A node of 0.6 passes on no `User-Agent`, but names an older client's release.
pub fn admit_client<'a>(header: impl Fn(&'static str) -> Option<&'a str>) -> Result<(), ApiError> {
    let passed_on = header("netd-client-release").or(header("netd-older-client"));
    match header("user-agent")
        .and_then(client_release)
        .or(passed_on.and_then(Release::read))
    {
        Some(release) if release < PREVIOUS => Err(ApiError::new(
            Code::Unsupported,
            format!("this client is of netd {release}, and netd {CURRENT} needs {PREVIOUS} or newer"),
            format!("upgrade the client to {CURRENT}"),
        )),
        _ => Ok(()),
    }
}

fn client_release(user_agent: &str) -> Option<Release> {
    Release::read(user_agent.strip_prefix("netd-client/")?)
}

/// Whether `user_agent` is that of a program which was built with the `netd-client` of the previous release.
///
/// Such a program ignores unknown keys, but fails at an unknown value of most enums.
pub fn is_previous_client(user_agent: &str) -> bool {
    client_release(user_agent).is_some_and(|release| release < CURRENT)
}

/// The state of the upgrade as the node `me` sees it.
pub fn view(intent: &Intent, facts: &Facts, me: NodeId) -> UpgradeView {
    let mut view = UpgradeView::default();
    view.release = CURRENT.to_string();
    view.format = format::of(intent).to_string();
    view.finished = format::of(intent) >= CURRENT;
    view.on_hold = format::is_held(intent);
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
        Some(row) if !format::is_current_release(&row.version) => Some(format!("{hostname} runs {}", row.version)),
        Some(_) if facts.health.get(&node) == Some(&NodeHealth::Ready) => None,
        // Its row proves nothing: the node may be in the middle of a downgrade.
        _ => Some(format!("{hostname} does not answer")),
    }
}

/// Whether some member gossips a release before this one.
pub fn has_older_nodes(intent: &Intent, facts: &Facts) -> bool {
    let mut rows = intent.nodes.keys().filter_map(|id| node_row(facts, *id));
    rows.any(|row| !format::is_current_release(&row.version))
}

/// Names the nodes that the upgrade waits for, if `leader` runs the previous release and so cannot name them itself.
///
/// Such a leader can end a hold, by finishing its own upgrade.
pub fn check_finishing_leader(intent: &Intent, facts: &Facts, me: NodeId, leader: NodeId) -> Result<(), ApiError> {
    let is_previous = node_row(facts, leader).is_some_and(|row| !format::is_current_release(&row.version));
    if is_previous && !format::is_held(intent) {
        refuse_obstacles(view(intent, facts, me).waits_for)?;
    }
    Ok(())
}

/// Refuses to finish the upgrade if it waits for any node.
pub fn refuse_obstacles(waits_for: Vec<String>) -> Result<(), ApiError> {
    refuse_obstacles_to(CURRENT, waits_for)
}

/// Refuses to end the hold unless every node has answered, and can read the format [`PREVIOUS`].
pub fn check_end_of_hold(
    intent: &Intent,
    answers: BTreeMap<NodeId, Result<UpgradeView, ApiError>>,
) -> Result<(), ApiError> {
    let obstacles = answers.into_iter().filter_map(|(id, answer)| {
        let hostname = &intent.nodes[&id].hostname;
        match answer {
            Ok(view) if Release::read(&view.release) >= Some(PREVIOUS) => None,
            Ok(view) => Some(format!("{hostname} runs {}", view.release)),
            Err(e) => Some(format!("{hostname} does not answer ({})", e.message)),
        }
    });
    refuse_obstacles_to(PREVIOUS, obstacles.collect())
}

fn refuse_obstacles_to(release: Release, obstacles: Vec<String>) -> Result<(), ApiError> {
    if obstacles.is_empty() {
        return Ok(());
    }
    let message = format!("the upgrade to {release} cannot be finished: {}", listed(obstacles));
    let hint = format!("start netd {release} on each of these nodes, or remove the node\n{FINISH_COMMAND}");
    let refusal = ApiError::new(Code::Conflict, message, hint);
    Err(refusal.because("wrong_state").about("cluster", "self"))
}
