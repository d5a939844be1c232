//! Which nodes a cluster admits, and which commands its log takes, by its [format](model::format).
//!
//! A manager stops at a command that it cannot read, even at one that the log refuses. So the leader checks each command
//! before it proposes it, and only the operator raises the format.

#[cfg(test)]
mod tests;

use model::{
    ApiError, Code, Intent, NodeId, Release,
    api::{NodeHealth, UpgradeView},
    fields::{ClusterFields, ObjectPatch, Patch},
    format::{self, CURRENT, FINISH, OLDEST},
};

use crate::{
    rows::Facts,
    state::{Command, State, listed},
    view::node_row,
};

/// Refuses `what`, which came with the release `needed`, while the cluster has an older format.
pub fn require(intent: &Intent, needed: Release, what: &str) -> Result<(), ApiError> {
    match format::of(intent) {
        format if format < needed => Err(format::unfinished(what, needed, format)),
        _ => Ok(()),
    }
}

/// The gate: refuses a command that some member could not read, now or after a downgrade.
pub fn check_command(state: &State, facts: &Facts, command: &Command) -> Result<(), ApiError> {
    let needed = command.requirement();
    let intent = state.intent();
    // Somebody may have skipped a release on this manager. The other nodes must stay able to read the log.
    let is_first_of_its_release = match needed {
        Some(_) => state.fields_release().is_none(),
        None => !state.has_newer_commands() && command.is_newer(),
    };
    if is_first_of_its_release && let Some(refusal) = refused_nodes(&intent, facts).next() {
        return Err(refusal);
    }
    match needed {
        Some(needed) if !raises_format(command) => {
            require(&intent, needed.release, &format!("the field {}", needed.field))
        }
        _ => Ok(()),
    }
}

fn raises_format(command: &Command) -> bool {
    let mut fields = ClusterFields::default();
    if let Command::SetFields {
        patch: ObjectPatch::Cluster(patch),
        ..
    } = command
    {
        patch.apply(&mut fields);
    }
    fields.format == Some(CURRENT)
}

/// Refuses a node that cannot read the cluster's format. A joining node of release 0.1 tells no version.
pub fn admit(intent: &Intent, hostname: &str, version: Option<&str>) -> Result<(), ApiError> {
    let version = version.unwrap_or("0.1");
    let release = Release::read(version);
    let format = format::of(intent);
    if release >= Some(format) {
        return Ok(());
    }
    let message = format!("{hostname} runs netd {version:.40}, and this cluster needs {format} or newer");
    let hint = if release < Some(OLDEST) {
        let first = if release < Some(Release(0, 2)) {
            "0.2, then "
        } else {
            ""
        };
        format!(
            "upgrade netd on {hostname} to {first}{OLDEST}, then {CURRENT}; \
             bring all older nodes to one release before the next, as docs/upgrades.md describes"
        )
    } else {
        format!("upgrade netd on {hostname} to {format}")
    };
    Err(ApiError::new(Code::Unsupported, message, hint))
}

/// The refusal of each member that has told a release which the cluster does not admit.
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
        let obstacles = others.filter_map(|(id, node)| obstacle(facts, *id, &node.hostname));
        view.waits_for = obstacles.collect();
    }
    view
}

fn obstacle(facts: &Facts, node: NodeId, hostname: &str) -> Option<String> {
    match node_row(facts, node) {
        Some(row) if Release::read(&row.version) < Some(CURRENT) => Some(format!("{hostname} runs {}", row.version)),
        Some(_) if facts.health.get(&node) == Some(&NodeHealth::Ready) => None,
        // Its row proves nothing: the node may be in the middle of a downgrade.
        _ => Some(format!("{hostname} does not answer")),
    }
}

/// The command that finishes the upgrade. Refuses while it could lock a member out.
pub fn finish(intent: &Intent, facts: &Facts, me: NodeId) -> Result<Command, ApiError> {
    refuse_obstacles(view(intent, facts, me).waits_for)?;
    let mut fields = ClusterFields::default();
    fields.format = Some(CURRENT);
    Ok(Command::SetFields {
        patch: ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), &fields)),
        command: None,
    })
}

/// Refuses to finish the upgrade if it waits for any node.
pub fn refuse_obstacles(waits_for: Vec<String>) -> Result<(), ApiError> {
    if !waits_for.is_empty() {
        let message = format!("the upgrade to {CURRENT} cannot be finished: {}", listed(waits_for));
        let hint = format!("start netd {CURRENT} on each of these nodes, or remove the node\n{FINISH}");
        let refusal = ApiError::new(Code::Conflict, message, hint);
        return Err(refusal.because("wrong_state").about("cluster", "self"));
    }
    Ok(())
}
