//! `/v1/cluster` and `/v1/cluster/update`: settings of the cluster.

use axum::extract::State;
use cluster::{
    encryption::settings::{self as encryption, EncryptionChange},
    state::{Applied, Command, etag, privileged_tasks},
};
use ipnet::Ipv4Net;
use model::{
    ApiError, Code, Intent,
    api::{CallerRole, ChangeAnswer, ClusterUpdate, ClusterView, SettingView, worker_access as cap_setting},
    fields::{ObjectPatch, Patch},
    intent::{ObjectKey, Role},
    settings::{Change, Key, take_further_pools},
};
use netd_lifecycle::ClusterMember;
use netd_manager::Changed;

use crate::{
    ApiState,
    answer::{Answer, Fail},
    body::Body,
    change::commit,
    condition::{IfMatch, Tagged},
    worker_access,
};

pub(crate) async fn inspect(State(d): State<ApiState>) -> Result<Tagged<ClusterView>, Fail> {
    let c = d.cluster()?;
    let access = worker_access::read(&c).await;
    let intent = c.intent();
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let table = intent.settings.list().into_iter().map(|(key, value)| SettingView {
        key: key.name().to_owned(),
        value: with_pools(key, value, &intent.fields.cluster.further_addr_pools),
        default: key.default_text(),
        range: key.range(),
        help: key.help().to_owned(),
    });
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
            table: table
                .chain(encryption::views(&intent.fields))
                .chain([privileged_tasks::view(&intent.fields.cluster)])
                .chain(access.map(cap_setting::view))
                .collect(),
            settings: intent.settings.clone(),
        },
    ))
}

pub(crate) async fn update(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    Body(mut req): Body<ClusterUpdate>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    if req.set.is_empty() && req.annotations.is_empty() {
        return Err(Fail::new(
            Code::Invalid,
            "no setting is named",
            "netctl cluster update KEY=VALUE",
        ));
    }
    let access = worker_access::take_update(&mut req, &condition)?;
    let further_pools = take_further_pools(&mut req.set).map_err(ApiError::from)?;
    let before = c.intent().fields.cluster.clone();
    let mut fields = (*before).clone();
    if let Some(pools) = further_pools {
        fields.further_addr_pools = pools;
    }
    let encryption = EncryptionChange::take(&mut req.set)?;
    encryption.apply(&mut fields);
    let privileges = privileged_tasks::take(&mut req.set, &mut fields)?;
    let changes = req.set.iter().map(|(k, v)| Change::parse(k, v));
    let changes: Vec<Change> = changes.collect::<Result<_, _>>().map_err(ApiError::from)?;
    let mut set: Vec<String> = changes
        .iter()
        .map(|change| with_pools(change.key, change.show(), &fields.further_addr_pools))
        .collect();
    set.extend(encryption.show().chain(privileges));
    set.extend((!req.annotations.is_empty()).then(|| "annotations".to_owned()));
    let unconfined = mark_confinement(&c, access, &mut req).await?;
    let command = Command::UpdateSettings(changes)
        .with_fields(ObjectPatch::Cluster(Patch::between(&*before, &fields)))
        .annotated(req.annotations);
    let prepare = async {
        encryption.check(&c.intent())?;
        Ok(command)
    };
    let Changed { revision, applied, .. } = commit(&c, &condition, prepare).await?;
    let mut changed = applied != Applied::Unchanged;
    // The log may refuse the other settings but never this one, so it comes last.
    if let Some(role) = access {
        changed |= c.manager()?.set_worker_access(role).await?;
        set.push(format!("{}={}", cap_setting::KEY, role.name()));
    }
    let mut message = if changed { set.join(" ") } else { "unchanged".to_owned() };
    if let Some(older) = unconfined {
        message.push_str(&format!("\n{}; repeat this command after its upgrade", older.message));
    }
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

/// Makes the update set or remove the mark of confinement. Returns the reason if an older node prevents the mark.
async fn mark_confinement(
    c: &ClusterMember,
    access: Option<CallerRole>,
    req: &mut ClusterUpdate,
) -> Result<Option<ApiError>, Fail> {
    let key = Intent::CONFINES_WORKERS;
    if req.annotations.contains_key(key) {
        let message = format!("the annotation {key} belongs to netd");
        return Err(Fail::new(
            Code::Invalid,
            message,
            "netctl cluster update worker-access=read",
        ));
    }
    let manager = c.manager()?;
    let is_marked = manager.store.with(|state| state.intent().confines_workers());
    let confines = access.map_or(is_marked, |role| role == CallerRole::Read);
    if confines == is_marked {
        return Ok(None);
    }
    req.annotations
        .insert(key.to_owned(), confines.then(|| "true".to_owned()));
    Ok(None)
}

/// Appends the further pools to the text of `default-addr-pool`.
fn with_pools(key: Key, text: String, further: &[Ipv4Net]) -> String {
    let further = further.iter().filter(|_| key == Key::DefaultAddrPool);
    further.fold(text, |text, pool| format!("{text},{pool}"))
}
