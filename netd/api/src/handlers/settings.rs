//! Handles `/v1/cluster` and `/v1/cluster/update`, which show and change the settings of the whole cluster.

use std::sync::Arc;

use axum::extract::State;
use cluster::{
    settings::{self, SettingsChange},
    state::{Applied, etag},
};
use model::{
    Code, Intent,
    api::{ChangeAnswer, ClusterUpdate, ClusterView},
    intent::{ObjectKey, Role},
};
use netd_leader::https::Stored;
use netd_lifecycle::ClusterMember;
use netd_manager::Changed;

use crate::{
    ApiState,
    forward::{change::commit, worker_access},
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
    pipeline::condition::{IfMatch, Tagged},
};

/// Returns the cluster's identity and settings.
pub(crate) async fn inspect(State(daemon): State<ApiState>) -> Result<Tagged<ClusterView>, Fail> {
    let member = daemon.cluster()?;
    let access = worker_access::read_cluster_cap(&member).await;
    let intent = member.intent();
    let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let root = intent
        .trust
        .roots
        .iter()
        .find(|pem| netd_identity::fingerprint(pem) == intent.trust.issuer);

    // The ETag covers netd's internal annotation, which clients do not see.
    let mut annotations = intent.record(&ObjectKey::Cluster).annotations.clone();
    let tag = etag::annotated(etag::of_settings(&intent.settings), &annotations);
    annotations.remove(Intent::CONFINES_WORKERS);

    Ok(Tagged(
        etag::with_fields(tag, &intent.fields, &ObjectKey::Cluster),
        ClusterView {
            meta: intent.meta(&ObjectKey::Cluster),
            annotations,
            root: root.cloned().unwrap_or_default(),
            ca_rotating: intent.trust.roots.len() > 1,
            id: intent.cluster.clone(),
            revision: intent.revision,
            managers: to_u32(intent.nodes.values().filter(|node| node.role == Role::Manager).count()),
            nodes: to_u32(intent.nodes.len()),
            table: settings::views(&intent, access),
            settings: intent.settings.clone(),
        },
    ))
}

/// Changes settings and annotations, and responds with the new values.
pub(crate) async fn update(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    Body(req): Body<ClusterUpdate>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    if req.set.is_empty() && req.annotations.is_empty() {
        return Err(Fail::new(
            Code::Invalid,
            "no setting is named",
            "netctl cluster update KEY=VALUE",
        ));
    }
    if req.annotations.contains_key(Intent::CONFINES_WORKERS) {
        let message = format!("the annotation {} belongs to netd", Intent::CONFINES_WORKERS);
        return Err(Fail::new(
            Code::Invalid,
            message,
            "netctl cluster update worker-access=read",
        ));
    }

    let before = member.intent();
    let change = SettingsChange::parse(req.set.clone(), &before.fields.cluster)?;
    crate::handlers::https::check_constraints(&before, &change.fields)?;
    let secrets = Stored::read(&*member.manager()?);
    netd_https::check_settings(&before.fields.cluster, &change.fields, &secrets)?;
    netd_leader::volumes::stay_all::prepare_cluster(&daemon, &change.fields).await?;

    let mut summary = change.show();
    if !req.annotations.is_empty() {
        summary.push("annotations".to_owned());
    }

    let command = change.command(&before);
    let prepare = async { Ok(command?.annotated(req.annotations)) };
    let Changed { revision, applied, .. } = commit(&member, &condition, prepare).await?;

    let mut message = match applied {
        Applied::Unchanged => "unchanged".to_owned(),
        _ => summary.join(" "),
    };
    if req.set.contains_key("autolock") && applied != Applied::Unchanged {
        apply_autolock(&daemon, &member, &mut message).await?;
    }
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// Seals or unseals this manager's files after `autolock` has changed. Appends the unlock key, if any, to `message`.
async fn apply_autolock(daemon: &ApiState, member: &Arc<ClusterMember>, message: &mut String) -> Result<(), Fail> {
    let intent = member.intent();
    let manager = member.manager()?;
    if !intent.settings.autolock {
        manager.forget_unlock_key().await?;
        daemon.seal(member, None).await?;
        return Ok(());
    }

    let key = manager.unlock_key(&intent, false).await?;
    daemon.seal(member, Some(key.clone())).await?;
    message.push_str(&format!(
        "\nafter a restart a manager is opened by: netctl cluster unlock\n\
         keep this key where no manager's disk is:\n  {}",
        key.reveal()
    ));
    Ok(())
}
