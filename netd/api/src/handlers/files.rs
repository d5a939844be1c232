//! Handles `/v1/secrets` and `/v1/configs`.
//!
//! Both are files that the managers store and deliver to tasks, so they share their handlers. The difference is
//! that these routes never return the content of a secret.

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
use netd_manager::{Changed, Condition, Manager};
use netd_peer::Caller;
use netd_util::shell::Word;

use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
        page::{FROM_SNAPSHOT, ListQuery, Page},
        parameters::Query,
    },
    pipeline::condition::{IfMatch, IfNoneMatch, Tagged},
};

/// The limit for a request's body, 1.5 MiB. It fits the largest config in base64, and its labels.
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

/// Returns the stored files and the cluster's state, including all acknowledged changes.
async fn read_settled(daemon: &ApiState) -> Result<(Files, Arc<Intent>), ApiError> {
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    manager.settle().await?;
    Ok(manager.store.with(|state| (state.files().clone(), state.intent())))
}

/// Maps each file to the services that use it, in their tasks or for a route.
fn services_by_file(intent: &Intent, kind: FileKind) -> BTreeMap<&str, BTreeSet<&Name>> {
    let mut users = cluster::files::users(intent, kind);
    if kind == FileKind::Secret {
        for (secret, service) in netd_https::check::used_secrets(intent) {
            users.entry(secret).or_default().insert(service);
        }
    }
    users
}

/// Fails if `command` removes a secret that has the certificate or the passwords of an HTTPS route.
///
/// The state machine itself only protects the files that tasks use.
fn refuse_removing_route_secret(intent: &Intent, command: &Command) -> Result<(), ApiError> {
    if let Command::RemoveFile {
        kind: FileKind::Secret,
        name,
    } = command
        && let Some((_, service)) = netd_https::check::used_secrets(intent).find(|(secret, _)| secret == name)
    {
        let message = format!("the secret {name} is in use by: {service}, for a route of HTTPS");
        return Err(ApiError::new(model::Code::Conflict, message, "netctl https ls")
            .because("in_use")
            .about("secret", name));
    }
    Ok(())
}

/// Fails if `command` removes a secret that a setting of the cluster names.
fn refuse_removing_setting_secret(intent: &Intent, command: &Command) -> Result<(), ApiError> {
    if let Command::RemoveFile {
        kind: FileKind::Secret,
        name,
    } = command
        && let Some((key, _)) =
            cluster::settings::named_secrets(&intent.fields.cluster).find(|(_, secret)| secret == name)
    {
        let message = format!("the secret {name} is in use by the setting {key}");
        let hint = format!("netctl cluster update {}=", Word(&key));
        return Err(ApiError::new(model::Code::Conflict, message, hint)
            .because("in_use")
            .about("secret", name));
    }
    Ok(())
}

/// Fails if `command` removes a file that an unfinished deployment is about to give to a service.
fn refuse_removing_deployed_file(manager: &Manager, command: &Command) -> Result<(), ApiError> {
    if let Command::RemoveFile { kind, name } = command
        && let Some(stack) = netd_leader::stacks::find_user_of_file(manager, *kind, name)
    {
        let message = format!("the {kind} {name} is in use by a deployment of {stack} that has not ended");
        let hint = format!("netctl stack cancel {}", Word(&stack));
        return Err(ApiError::new(model::Code::Conflict, message, hint)
            .because("in_use")
            .about(kind.noun(), name));
    }
    Ok(())
}

/// Describes a file, without its content.
fn file_view(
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
    State(daemon): State<ApiState>,
    Query(query): Query<ListQuery>,
) -> Result<Page<FileView>, Fail> {
    let (files, intent) = read_settled(&daemon).await?;
    let later = files.of(R::KIND).after(query.after.clone());
    let (page, next) = query.take(later.filter(|(_, file)| query.label.matches(&file.spec.labels)));

    let users = services_by_file(&intent, R::KIND);
    Ok(Page {
        items: page
            .into_iter()
            .map(|(name, file)| file_view(&intent, R::KIND, name, file, &users))
            .collect(),
        next,
        position: Ok(FROM_SNAPSHOT.to_owned()),
    })
}

pub(crate) async fn inspect<R: FileResource>(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
) -> Result<Tagged<FileView>, Fail> {
    let name = parse_segment::<FileName>(path)?.to_string();
    let (files, intent) = read_settled(&daemon).await?;
    let file = files.get(R::KIND, &name)?;
    if let (FileKind::Config, Some(reader)) = (R::KIND, caller.node) {
        daemon
            .cluster()?
            .manager()?
            .refuse_confined(reader, "read the content of a config")?;
    }

    let mut view = file_view(&intent, R::KIND, &name, file, &services_by_file(&intent, R::KIND));
    if R::KIND == FileKind::Config {
        view.data = Some(file.spec.data.clone());
    }
    Ok(Tagged(etag::of_file(file), view))
}

pub(crate) async fn create<R: FileResource>(
    State(daemon): State<ApiState>,
    IfNoneMatch(condition): IfNoneMatch,
    Path(name): Path<String>,
    Body(spec): Body<FileSpec>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let kind = R::KIND;
    // Check before proposing, because the log would store the content even of a refused command.
    check_file(kind, &name, &spec).map_err(ApiError::from)?;

    let subject = format!("{kind} {name}");
    let command = Command::CreateFile { kind, name, spec }.annotated(BTreeMap::new());
    commit_change(&daemon, &condition, command, &subject, "is created", "is unchanged").await
}

pub(crate) async fn set_labels<R: FileResource>(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Body(FilePatch { labels, annotations }): Body<FilePatch>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let kind = R::KIND;
    let name = parse_segment::<FileName>(path)?.to_string();
    let subject = format!("{kind} {name}");
    let command = Command::LabelFile { kind, name, labels }.annotated(annotations);
    commit_change(&daemon, &condition, command, &subject, "is changed", "is unchanged").await
}

pub(crate) async fn remove<R: FileResource>(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let kind = R::KIND;
    let name = parse_segment::<FileName>(path)?.to_string();
    let subject = format!("{kind} {name}");
    let command = Command::RemoveFile { kind, name };
    commit_change(&daemon, &condition, command, &subject, "is removed", "does not exist").await
}

/// Commits `command`, and responds with `subject` followed by one of the two outcomes.
async fn commit_change(
    daemon: &ApiState,
    condition: &Condition,
    command: Command,
    subject: &str,
    if_changed: &str,
    if_unchanged: &str,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let prepare = async {
        refuse_removing_route_secret(&member.intent(), &command)?;
        refuse_removing_setting_secret(&member.intent(), &command)?;
        refuse_removing_deployed_file(&*member.manager()?, &command)?;
        Ok(command)
    };
    let Changed { revision, applied, .. } = commit(&member, condition, prepare).await?;

    let outcome = if applied == Applied::Unchanged {
        if_unchanged
    } else {
        if_changed
    };
    Ok(Answer(ChangeAnswer {
        revision,
        message: format!("{subject} {outcome}"),
    }))
}
