//! Handles the routes about WireGuard, which encrypts the traffic between nodes.

use axum::extract::{Path, State};
use cluster::state::Command;
use model::{
    api::{ChangeAnswer, EncryptionProgress, EncryptionView},
    fields::{ObjectPatch, Patch},
};
use netd_manager::Condition;

use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail},
        node_ref,
    },
};

/// Handles `GET /v1/encryption`: this node's tunnels, or only the settings if it has none.
pub(crate) async fn local(State(daemon): State<ApiState>) -> Result<Answer<EncryptionView>, Fail> {
    let member = daemon.cluster()?;
    let intent = member.intent();
    Ok(Answer(member.encryption().unwrap_or_else(|| EncryptionView {
        port: intent.fields.encryption_port(),
        mtu: member.reconciled().mtu,
        networks: intent.fields.encrypted_networks().cloned().collect(),
        ..EncryptionView::default()
    })))
}

/// Handles `GET /v1/cluster/encryption`: how far the nodes are in turning encryption on or off.
pub(crate) async fn progress(State(daemon): State<ApiState>) -> Result<Answer<EncryptionProgress>, Fail> {
    Ok(Answer(daemon.cluster()?.manager()?.encryption_progress()))
}

/// Handles `POST /v1/nodes/{id}/rekey`. Raising the node's key generation makes it replace its key.
pub(crate) async fn rekey(
    State(daemon): State<ApiState>,
    Path(node_name): Path<String>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let intent = member.intent();

    let prepare = async {
        let node = node_ref::find_node(&member, &node_name)?;
        let before = intent.fields.node(node);
        let mut after = before.clone();
        // Unlike a counter, the revision also exceeds the generations that a restored backup has lost.
        after.key_generation = intent.revision;
        let patch = ObjectPatch::Node(node, Patch::between(&before, &after));
        Ok(Command::SetFields { patch, command: None })
    };
    let revision = commit(&member, &Condition::None, prepare).await?.revision;

    let when = if intent.fields.wants_encryption() {
        ""
    } else {
        " when encryption is turned on"
    };
    Ok(Answer(ChangeAnswer {
        revision,
        message: format!("{node_name} gets a new key{when}"),
    }))
}
