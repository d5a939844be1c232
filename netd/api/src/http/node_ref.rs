//! Finds the node that an id or a host name refers to.

use model::{Code, Intent, NodeId, reasons::hints};
use netd_lifecycle::ClusterMember;

use super::answer::Fail;

/// Finds the node that a user means by `text`, among the current members of the cluster.
pub(crate) fn find_node(member: &ClusterMember, text: &str) -> Result<NodeId, Fail> {
    resolve_node(&member.intent(), text)
}

/// Resolves `@2`, a host name, or the alternative id form `n2`. Refuses ambiguous input, so that a command never
/// reaches the wrong host.
fn resolve_node(intent: &Intent, text: &str) -> Result<NodeId, Fail> {
    let unknown = || Fail::new(Code::NotFound, format!("no node {text}"), "netctl node ls");
    let is_member = |id: &NodeId| intent.nodes.contains_key(id);
    if let Some(id) = NodeId::certain(text) {
        return if is_member(&id) { Ok(id) } else { Err(unknown()) };
    }

    // Host names may repeat, and may look like an id. Each candidate comes with the reason why it matches.
    let hosts = intent.nodes.iter().filter(|(_, node)| node.hostname == text);
    let mut candidates: Vec<(NodeId, String)> = hosts
        .map(|(id, _)| (*id, format!("{id} is a host of that name")))
        .collect();
    if let Some(id) = text.parse().ok().filter(is_member)
        && candidates.iter().all(|(host, _)| *host != id)
    {
        let hostname = intent.nodes.get(&id).map_or("", |node| node.hostname.as_str());
        candidates.push((id, format!("{id} (host {hostname}) has that id")));
    }

    match &*candidates {
        [] => Err(unknown()),
        [(id, _)] => Ok(*id),
        several => {
            let (why, hint): (Vec<_>, Vec<_>) = several
                .iter()
                .map(|(id, why)| (why.as_str(), hints::encode_substitution(id, &text)))
                .unzip();
            Err(Fail::new(
                Code::Ambiguous,
                format!("{text} means {} nodes: {}", several.len(), why.join(", ")),
                hint.join("\n"),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::intent::Role;

    use super::*;

    /// `n3` has joined before `n2`, and one name is used twice.
    fn intent() -> Intent {
        let hosts = ["n1", "n3", "n2", "db", "db", "n9"];
        let node = |(n, host): (u64, &str)| {
            let node = model::intent::Node {
                hostname: host.into(),
                role: Role::Worker,
                availability: Default::default(),
                key: Vec::new(),
                down: false,
                rpc: None,
                raft: None,
                labels: BTreeMap::new(),
                max_tasks: None,
                machine: Default::default(),
            };
            (NodeId(n), node)
        };
        let nodes: BTreeMap<_, _> = (1..).zip(hosts).map(node).collect();
        Intent {
            nodes: nodes.into(),
            ..Intent::default()
        }
    }

    #[test]
    fn a_text_that_may_mean_another_host_is_refused() {
        let intent = intent();
        let found = |text: &str| resolve_node(&intent, text).map_err(|Fail(e)| (e.message, e.hint));
        for (text, id) in [("@2", 2), ("n+2", 2), ("n1", 1), ("n4", 4), ("n9", 6), ("@6", 6)] {
            assert_eq!(found(text), Ok(NodeId(id)), "{text}");
        }
        let (message, hint) = found("n2").unwrap_err();
        assert_eq!(
            message,
            "n2 means 2 nodes: @3 is a host of that name, @2 (host n3) has that id"
        );
        assert_eq!(hint, "@3 instead of n2\n@2 instead of n2");
        assert_eq!(found("db").unwrap_err().1, "@4 instead of db\n@5 instead of db");
        for text in ["@7", "n7", "@0", "@", "@+1", "web"] {
            assert_eq!(found(text).unwrap_err().1, "netctl node ls", "{text}");
        }
    }
}
