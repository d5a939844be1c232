//! `/v1/encryption`, `/v1/cluster/encryption` and `/v1/nodes/NODE/rekey`.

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

pub(crate) async fn local(State(d): State<ApiState>) -> Result<Answer<EncryptionView>, Fail> {
    let c = d.cluster()?;
    let intent = c.intent();
    Ok(Answer(c.encryption().unwrap_or_else(|| EncryptionView {
        port: intent.fields.encryption_port(),
        mtu: c.reconciled().mtu,
        networks: intent.fields.encrypted_networks().cloned().collect(),
        ..EncryptionView::default()
    })))
}

pub(crate) async fn progress(State(d): State<ApiState>) -> Result<Answer<EncryptionProgress>, Fail> {
    Ok(Answer(d.cluster()?.manager()?.encryption_progress()))
}

pub(crate) async fn rekey(State(d): State<ApiState>, Path(text): Path<String>) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    let intent = c.intent();
    let prepare = async {
        let node = node_ref::find(&c, &text)?;
        let before = intent.fields.node(node);
        let mut after = before.clone();
        // Unlike a counter, the revision also exceeds the generations that a restored backup has lost.
        after.key_generation = intent.revision;
        let patch = ObjectPatch::Node(node, Patch::between(&before, &after));
        Ok(Command::SetFields { patch, command: None })
    };
    let revision = commit(&c, &Condition::None, prepare).await?.revision;
    let when = if intent.fields.wants_encryption() {
        ""
    } else {
        " when encryption is turned on"
    };
    Ok(Answer(ChangeAnswer {
        revision,
        message: format!("{text} gets a new key{when}"),
    }))
}
