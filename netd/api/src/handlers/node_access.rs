//! Handles `/v1/nodes/{id}/access`, the highest role that the clients on one worker get.
//!
//! By default, a worker follows the cluster's setting `worker-access`. Its `own` access overrides that.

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

/// Returns the role that is in effect for a node, and its override if it has one.
pub(crate) async fn get(
    State(daemon): State<ApiState>,
    Path(node_name): Path<String>,
) -> Result<Answer<NodeAccess>, Fail> {
    let member = daemon.cluster()?;
    let node = node_ref::find_node(&member, &node_name)?;
    let intent = member.intent();

    let own = intent.fields.node(node).access;
    let role = match own {
        _ if is_manager(&intent, node) => Some(CallerRole::Administer),
        Some(own) => Some(own),
        None => worker_access::read_cluster_cap(&member).await,
    };
    Ok(Answer(NodeAccess {
        role,
        own,
        confined: intent.is_confined(node),
    }))
}

/// Sets or clears a node's override.
pub(crate) async fn set(
    State(daemon): State<ApiState>,
    Path(node_name): Path<String>,
    Body(AccessChange { own }): Body<AccessChange>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let node = node_ref::find_node(&member, &node_name)?;

    // The patch must name the field, whatever value a concurrent request gives it. So compute it against a value
    // that is sure to differ from the wanted one.
    let mut other = NodeFields::default();
    other.access = if own.is_some() { None } else { Some(CallerRole::Read) };
    let mut wanted = NodeFields::default();
    wanted.access = own;
    let patch = ObjectPatch::Node(node, Patch::between(&other, &wanted));

    let prepare = async { Ok(Command::SetFields { patch, command: None }) };
    let revision = commit(&member, &Condition::None, prepare).await?.revision;

    // Clients encode `@2` as `n+2` in a path.
    let node_name = model::NodeId::certain(&node_name).map_or(node_name, |id| id.to_string());
    let mut message = match own {
        Some(role) => format!("{node_name} has the access {}", role.name()),
        None => format!("{node_name} follows worker-access"),
    };
    if is_manager(&member.intent(), node) {
        message.push_str(" once it is a worker; as a manager it may do everything");
    }
    Ok(Answer(ChangeAnswer { revision, message }))
}
