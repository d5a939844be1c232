//! Gates features on the releases that run in the cluster.
//!
//! A manager stops at a log command that it does not know. So a newer command or field is proposed only once all
//! managers support it.

pub use model::Release;
use model::{ApiError, Code, Intent, Name, fields::Requirement, intent::Role};

use super::node_row;
use crate::rows::Facts;

/// Refuses `what`, introduced in `since`, while any manager runs an older or unknown release.
pub fn known_to_managers(intent: &Intent, facts: &Facts, since: Release, what: &str) -> Result<(), ApiError> {
    known_to(Some(Role::Manager), intent, facts, since, what)
}

/// The same check for all nodes, since each of them reads service specs.
pub fn known_to_all(intent: &Intent, facts: &Facts, since: Release, what: &str) -> Result<(), ApiError> {
    known_to(None, intent, facts, since, what)
}

/// Refuses a name with an underscore while a node runs release 0.1. No such node is a member while the name is in use.
pub fn name_known_to_all(intent: &Intent, facts: &Facts, name: &Name) -> Result<(), ApiError> {
    if !name.is_newer() || intent.services.contains_key(name) || intent.networks.contains_key(name) {
        return Ok(());
    }
    known_to_all(intent, facts, Release(0, 2), &format!("the underscore in {name}"))
}

/// Refuses a command's `needed` field if some node does not know it. `in_log` is `State::fields_release`.
pub fn fields_known_to_all(
    intent: &Intent,
    facts: &Facts,
    needed: Option<Requirement>,
    in_log: Option<Release>,
) -> Result<(), ApiError> {
    let Some(needed) = needed else {
        return Ok(());
    };
    // A node without a row has passed this check earlier, or the check of newcomers.
    if in_log >= Some(needed.release) && !some_run_older(intent, facts, needed.release) {
        return Ok(());
    }
    known_to_all(intent, facts, needed.release, &format!("the field {}", needed.field))
}

/// Refuses a joining node that does not know all named fields that the log has held. Release 0.1 tells no version.
pub fn fields_known_to_newcomer(
    in_log: Option<Release>,
    hostname: &str,
    version: Option<&str>,
) -> Result<(), ApiError> {
    let version = version.unwrap_or("0.1");
    match in_log {
        Some(needed) if Release::read(version) < in_log => Err(ApiError::new(
            Code::Unsupported,
            format!("the cluster has used fields of netd {needed}, and {hostname} runs {version}"),
            format!("upgrade netd on {hostname}"),
        )),
        _ => Ok(()),
    }
}

/// The same check as [`known_to_all`] for one node. A node without a row passes.
pub fn known_to_node(facts: &Facts, node: model::NodeId, since: Release, what: &str) -> Result<(), ApiError> {
    match node_row(facts, node) {
        Some(row) if Release::read(&row.version).is_none_or(|release| release < since) => Err(ApiError::new(
            Code::Unsupported,
            format!(
                "{what} needs netd {}.{}; {} runs {}",
                since.0, since.1, row.hostname, row.version
            ),
            format!("upgrade netd on {}", row.hostname),
        )),
        _ => Ok(()),
    }
}

/// Whether a node's row names a release before `since`. Unlike [`known_to_all`], it ignores nodes without a row.
pub fn some_run_older(intent: &Intent, facts: &Facts, since: Release) -> bool {
    let mut rows = intent.nodes.keys().filter_map(|id| node_row(facts, *id));
    rows.any(|row| Release::read(&row.version).is_none_or(|release| release < since))
}

fn known_to(role: Option<Role>, intent: &Intent, facts: &Facts, since: Release, what: &str) -> Result<(), ApiError> {
    let nodes = intent
        .nodes
        .iter()
        .filter(|(_, n)| role.is_none_or(|role| role == n.role));
    let version = |id| node_row(facts, id).map(|row| row.version.as_str());
    let older = nodes
        .map(|(id, n)| (n, version(*id)))
        .find(|(_, version)| version.and_then(Release::read).is_none_or(|r| r < since));
    let every = if role.is_some() { "manager" } else { "node" };
    match older {
        None => Ok(()),
        Some((node, version)) => Err(ApiError::new(
            Code::Unsupported,
            format!(
                "{what} needs netd {}.{} on every {every}; {} runs {}",
                since.0,
                since.1,
                node.hostname,
                version.unwrap_or("an unknown version")
            ),
            format!("upgrade netd on {}", node.hostname),
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use model::{NodeId, RowBody, RowKey};

    use super::*;
    use crate::testing::members;

    #[test]
    fn one_older_or_silent_manager_is_enough_to_refuse() {
        let known = |versions: &[&str]| {
            let (mut intent, mut facts) = members(&["198.18.0.1", "198.18.0.2", "198.18.0.3"]);
            for (id, version) in (1..).map(NodeId).zip(versions) {
                if id < NodeId(3) {
                    intent.nodes.get_mut(&id).unwrap().role = Role::Manager;
                }
                match Arc::make_mut(facts.rows.get_mut(&id).unwrap()).get_mut(&RowKey::Node) {
                    Some(row) if !version.is_empty() => match &mut row.body {
                        RowBody::Node(node) => node.version = (*version).into(),
                        other => panic!("{other:?}"),
                    },
                    _ => drop(facts.rows.remove(&id)),
                }
            }
            let all = known_to_all(&intent, &facts, Release(0, 2), "this").is_ok();
            (known_to_managers(&intent, &facts, Release(0, 2), "this"), all)
        };
        // Workers may be older.
        assert!(matches!(known(&["0.2.0", "1.0.0-rc1", "0.1.0"]), (Ok(()), false)));
        assert!(known(&["0.2.0", "1.0.0-rc1", "0.2.0"]).1);
        for refused in [
            ["0.2.0", "0.1.9", "0.2.0"],
            ["0.2.0", "", "0.2.0"],
            ["0.2.0", "new", "0.2.0"],
        ] {
            assert_eq!(known(&refused).0.unwrap_err().hint, "upgrade netd on h2", "{refused:?}");
        }
    }
}
