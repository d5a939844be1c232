//! The response to a promotion or demotion. A manager that is demoted while it forwards the request builds it too.

use axum::response::{IntoResponse, Response};
use model::{
    Intent, NodeId,
    api::{RoleAnswer, RoleChange},
    intent::Role,
};
use netd_lifecycle::ClusterMember;

use crate::http::{answer::Answer, node_ref::find_node};

fn count_managers(intent: &Intent) -> usize {
    intent.nodes.values().filter(|node| node.role == Role::Manager).count()
}

/// Builds the response to a change of role. `becomes` names the new role, as in "a worker".
pub(crate) fn role_answer(
    member: &ClusterMember,
    node: NodeId,
    hostname: &str,
    becomes: &str,
    revision: u64,
) -> Response {
    let response = RoleAnswer {
        node,
        revision,
        message: format!("{node} ({hostname}) becomes {becomes}"),
        warning: even_voters_warning(count_managers(&member.intent())),
    };
    Answer(response).into_response()
}

/// Answers a request to demote this node, which has already succeeded. Returns `None` for any other request.
///
/// The leader's own response was lost when the demotion closed this manager's connections.
pub(crate) fn answer_own_demotion(member: &ClusterMember, path: &str, body: &[u8]) -> Option<Response> {
    let node_name = path.strip_prefix("/v1/nodes/")?.strip_suffix("/role")?;
    let change: RoleChange = serde_json::from_slice(body).ok()?;
    let intent = member.intent();
    let me = intent.nodes.get(&member.me)?;

    let is_demoted = change.role == Role::Worker && me.role == Role::Worker;
    if !is_demoted || find_node(member, node_name).ok()? != member.me {
        return None;
    }
    Some(role_answer(
        member,
        member.me,
        &me.hostname,
        "a worker",
        intent.revision,
    ))
}

/// Warns of an even number of voters, which tolerates no more failures than the odd number below it.
pub(crate) fn even_voters_warning(voters: usize) -> Option<String> {
    if voters == 0 || !voters.is_multiple_of(2) {
        return None;
    }
    Some(format!(
        "{voters} managers tolerate the loss of {}, no more than {} would; try: netctl node promote NODE",
        (voters - 1) / 2,
        voters - 1
    ))
}
