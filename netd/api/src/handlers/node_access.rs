//! `/v1/nodes/NODE/access`: one worker's exception from `worker-access`.

use axum::extract::{Path, State};
use cluster::state::Command;
use model::{
    api::{
        CallerRole, ChangeAnswer,
        worker_access::{AccessChange, NodeAccess},
    },
    fields::{NodeFields, ObjectPatch, Patch},
};
use netd_manager::Condition;

use crate::{
    ApiState,
    forward::{
        change::commit,
        worker_access::{self, is_manager},
    },
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref,
    },
};

pub(crate) async fn get(State(d): State<ApiState>, Path(text): Path<String>) -> Result<Answer<NodeAccess>, Fail> {
    let c = d.cluster()?;
    let node = node_ref::find(&c, &text)?;
    let intent = c.intent();
    let own = intent.fields.node(node).access;
    let role = match own {
        _ if is_manager(&intent, node) => Some(CallerRole::Administer),
        Some(own) => Some(own),
        None => worker_access::read(&c).await,
    };
    Ok(Answer(NodeAccess {
        role,
        own,
        confined: intent.is_confined(node),
    }))
}

pub(crate) async fn set(
    State(d): State<ApiState>,
    Path(text): Path<String>,
    Body(AccessChange { own }): Body<AccessChange>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    let node = node_ref::find(&c, &text)?;
    // The patch must name the field, whatever value a concurrent request gives it.
    let mut other = NodeFields::default();
    other.access = own.xor(Some(CallerRole::Read));
    let mut wanted = NodeFields::default();
    wanted.access = own;
    let patch = ObjectPatch::Node(node, Patch::between(&other, &wanted));
    let prepare = async { Ok(Command::SetFields { patch, command: None }) };
    let revision = commit(&c, &Condition::None, prepare).await?.revision;
    let mut message = match own {
        Some(role) => format!("{text} has the access {}", role.name()),
        None => format!("{text} follows worker-access"),
    };
    if is_manager(&c.intent(), node) {
        message.push_str(" once it is a worker; as a manager it may do everything");
    }
    Ok(Answer(ChangeAnswer { revision, message }))
}
