//! `/v1/secrets` and `/v1/configs`

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::{
    Extension,
    extract::{Path, State},
};
use cluster::{
    files::{Files, StoredFile},
    state::{Applied, Command, check_file, etag},
};
use model::{
    ApiError, Intent, Name,
    api::{ChangeAnswer, FileKind, FileName, FilePatch, FileSpec, FileView},
    intent::ObjectKey,
};
use netd_manager::{Changed, Condition};
use netd_peer::Caller;

use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail, segment},
        body::Body,
        page::{FROM_SNAPSHOT, ListQuery, Page},
        parameters::Query,
    },
    pipeline::condition::{IfMatch, IfNoneMatch, Tagged},
};

/// In bytes: the largest config in base64, and its labels.
pub(crate) const MAX_BODY: usize = 3 << 19;

/// Selects the resource that a handler serves.
pub(crate) trait FileResource {
    const KIND: FileKind;
}

pub(crate) enum Secrets {}
pub(crate) enum Configs {}

impl FileResource for Secrets {
    const KIND: FileKind = FileKind::Secret;
}

impl FileResource for Configs {
    const KIND: FileKind = FileKind::Config;
}

/// The state after all acknowledged changes.
async fn read(d: &ApiState) -> Result<(Files, Arc<Intent>), ApiError> {
    let c = d.cluster()?;
    let m = c.manager()?;
    m.settle().await?;
    Ok(m.store.with(|state| (state.files().clone(), state.intent())))
}

fn users(intent: &Intent, kind: FileKind) -> BTreeMap<&str, BTreeSet<&Name>> {
    let mut users = cluster::files::users(intent, kind);
    for (secret, service) in netd_https::check::used_secrets(intent).filter(|_| kind == FileKind::Secret) {
        users.entry(secret).or_default().insert(service);
    }
    users
}

/// The log itself keeps the files that tasks have.
fn keep_certificates(intent: &Intent, command: &Command) -> Result<(), ApiError> {
    if let Command::RemoveFile {
        kind: FileKind::Secret,
        name,
    } = command
        && let Some((_, service)) = netd_https::check::used_secrets(intent).find(|(secret, _)| secret == name)
    {
        let message = format!("the secret {name} is in use by: {service}, as a certificate for HTTPS");
        return Err(ApiError::new(model::Code::Conflict, message, "netctl https ls")
            .because("in_use")
            .about("secret", name));
    }
    Ok(())
}

fn view(
    intent: &Intent,
    kind: FileKind,
    name: &str,
    file: &StoredFile,
    users: &BTreeMap<&str, BTreeSet<&Name>>,
) -> FileView {
    let key = ObjectKey::File(kind, name.to_owned());
    FileView {
        meta: intent.meta(&key),
        annotations: intent.record(&key).annotations.clone(),
        name: name.to_owned(),
        created: file.created,
        changed: file.changed,
        labels: file.spec.labels.clone(),
        template: file.spec.template,
        services: users.get(name).into_iter().flatten().copied().cloned().collect(),
        data: None,
    }
}

pub(crate) async fn list<R: FileResource>(
    State(d): State<ApiState>,
    Query(q): Query<ListQuery>,
) -> Result<Page<FileView>, Fail> {
    let (files, intent) = read(&d).await?;
    let later = files.of(R::KIND).after(q.after.clone());
    let (page, next) = q.take(later.filter(|(_, file)| q.label.matches(&file.spec.labels)));
    let users = users(&intent, R::KIND);
    Ok(Page {
        items: page
            .into_iter()
            .map(|(name, file)| view(&intent, R::KIND, name, file, &users))
            .collect(),
        next,
        position: Ok(FROM_SNAPSHOT.to_owned()),
    })
}

pub(crate) async fn one<R: FileResource>(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
) -> Result<Tagged<FileView>, Fail> {
    let name = segment::<FileName>(path)?.to_string();
    let (files, intent) = read(&d).await?;
    let file = files.get(R::KIND, &name)?;
    if let (FileKind::Config, Some(reader)) = (R::KIND, caller.node) {
        d.cluster()?
            .manager()?
            .refuse_confined(reader, "read the content of a config")?;
    }
    let mut view = view(&intent, R::KIND, &name, file, &users(&intent, R::KIND));
    view.data = (R::KIND == FileKind::Config).then(|| file.spec.data.clone());
    Ok(Tagged(etag::of_file(file), view))
}

pub(crate) async fn create<R: FileResource>(
    State(d): State<ApiState>,
    IfNoneMatch(condition): IfNoneMatch,
    Path(name): Path<String>,
    Body(spec): Body<FileSpec>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let kind = R::KIND;
    // The log keeps refused commands too.
    check_file(kind, &name, &spec).map_err(ApiError::from)?;
    let subject = format!("{kind} {name}");
    change(
        &d,
        &condition,
        Command::CreateFile { kind, name, spec }.annotated(BTreeMap::new()),
        &subject,
        ["is created", "is unchanged"],
    )
    .await
}

pub(crate) async fn label<R: FileResource>(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Body(FilePatch { labels, annotations }): Body<FilePatch>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let (kind, name) = (R::KIND, segment::<FileName>(path)?.to_string());
    let subject = format!("{kind} {name}");
    change(
        &d,
        &condition,
        Command::LabelFile { kind, name, labels }.annotated(annotations),
        &subject,
        ["is changed", "is unchanged"],
    )
    .await
}

pub(crate) async fn remove<R: FileResource>(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let (kind, name) = (R::KIND, segment::<FileName>(path)?.to_string());
    let subject = format!("{kind} {name}");
    change(
        &d,
        &condition,
        Command::RemoveFile { kind, name },
        &subject,
        ["is removed", "does not exist"],
    )
    .await
}

async fn change(
    d: &ApiState,
    condition: &Condition,
    command: Command,
    subject: &str,
    [done, needless]: [&str; 2],
) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    let prepare = async {
        keep_certificates(&c.intent(), &command)?;
        Ok(command)
    };
    let Changed { revision, applied, .. } = commit(&c, condition, prepare).await?;
    let outcome = if applied == Applied::Unchanged { needless } else { done };
    Ok(Answer(ChangeAnswer {
        revision,
        message: format!("{subject} {outcome}"),
    }))
}
