//! The response to a promotion or demotion. A manager that is demoted while it forwards the request builds it too.

use axum::response::{IntoResponse, Response};
use model::{
    Intent, NodeId,
    api::{RoleAnswer, RoleChange},
    intent::Role,
};
use netd_lifecycle::ClusterMember;

use crate::http::{answer::Answer, node_ref::find};

fn managers(intent: &Intent) -> usize {
    intent.nodes.values().filter(|n| n.role == Role::Manager).count()
}

pub(crate) fn role_answer(c: &ClusterMember, node: NodeId, hostname: &str, becomes: &str, revision: u64) -> Response {
    let answer = RoleAnswer {
        node,
        revision,
        message: format!("{node} ({hostname}) becomes {becomes}"),
        warning: warning(managers(&c.intent())),
    };
    Answer(answer).into_response()
}

/// Answers a request to demote this node, which has already succeeded. The leader's response was lost when the demotion
/// closed this manager's connections.
pub(crate) fn demoted(c: &ClusterMember, path: &str, body: &[u8]) -> Option<Response> {
    let text = path.strip_prefix("/v1/nodes/")?.strip_suffix("/role")?;
    let asked: RoleChange = serde_json::from_slice(body).ok()?;
    let intent = c.intent();
    let me = intent.nodes.get(&c.me)?;
    let done = asked.role == Role::Worker && me.role == Role::Worker && find(c, text).ok()? == c.me;
    done.then(|| role_answer(c, c.me, &me.hostname, "a worker", intent.revision))
}

/// Advice if this number of voters is a poor choice.
pub(crate) fn warning(voters: usize) -> Option<String> {
    (voters > 0 && voters.is_multiple_of(2)).then(|| {
        format!(
            "{voters} managers tolerate the loss of {}, no more than {} would; try: netctl node promote NODE",
            (voters - 1) / 2,
            voters - 1
        )
    })
}
