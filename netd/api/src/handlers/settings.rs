//! `/v1/cluster` and `/v1/cluster/update`: settings of the cluster.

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
use netd_manager::{Changed, Condition};

use crate::{
    ApiState,
    forward::{change::commit, worker_access},
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
    pipeline::condition::{IfMatch, Tagged},
};

pub(crate) async fn inspect(State(d): State<ApiState>) -> Result<Tagged<ClusterView>, Fail> {
    let c = d.cluster()?;
    let access = worker_access::read(&c).await;
    let intent = c.intent();
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let root = intent
        .trust
        .roots
        .iter()
        .find(|pem| netd_identity::fingerprint(pem) == intent.trust.issuer);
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
            managers: count(intent.nodes.values().filter(|n| n.role == Role::Manager).count()),
            nodes: count(intent.nodes.len()),
            table: settings::views(&intent, access),
            settings: intent.settings.clone(),
        },
    ))
}

pub(crate) async fn update(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    Body(req): Body<ClusterUpdate>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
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
    let before = c.intent();
    let mut change = SettingsChange::parse(req.set.clone(), &before.fields.cluster)?;
    crate::handlers::https::check_constraints(&before, &change.fields)?;
    netd_leader::volumes::stay_all::prepare_cluster(&d, &change.fields).await?;
    let mut set = change.show();
    set.extend((!req.annotations.is_empty()).then(|| "annotations".to_owned()));
    let older_access = change
        .fields
        .worker_access
        .take_if(|_| before.fields.cluster.format.is_none());
    let command = change.command(&before);
    let Changed { revision, applied, .. } = match older_access {
        None => commit(&c, &condition, async { Ok(command?.annotated(req.annotations)) }).await?,
        Some(_) if matches!(condition, Condition::Tags(_)) => {
            let message = "the cluster's ETag does not cover worker-access until its upgrade is finished";
            return Err(Fail::new(
                Code::Invalid,
                message,
                "set it in a request without If-Match",
            ));
        }
        Some(role) => {
            c.manager()?
                .change_with_older_worker_access(role, command?, req.annotations)
                .await?
        }
    };
    let mut message = match applied {
        Applied::Unchanged => "unchanged".to_owned(),
        _ => set.join(" "),
    };
    let intent = c.intent();
    if req.set.contains_key("autolock") && applied != Applied::Unchanged {
        let m = c.manager()?;
        match intent.settings.autolock {
            true => {
                let key = m.unlock_key(&intent, false).await?;
                d.seal(&c, Some(key.clone())).await?;
                message.push_str(&format!(
                    "\nafter a restart a manager is opened by: netctl cluster unlock\nkeep this key where no manager's disk is:\n  {}",
                    key.reveal()
                ));
            }
            false => {
                m.forget_unlock_key().await?;
                d.seal(&c, None).await?;
            }
        }
    }
    Ok(Answer(ChangeAnswer { revision, message }))
}
