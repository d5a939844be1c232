//! The handlers of `/secrets` and `/configs`. netd calls both *files*, and tells them apart by [`FileKind`].
//!
//! Reads come from the in-memory mirror of the cluster, and writes go to netd. All routes need a manager.

use model::api::{FileInfo, FileKind};
use netd_swarm::{Filters, Result, file, file_versions, lookup, parse_version};
use serde_json::{Value, json};

use crate::{
    api::Api,
    http::{Answer, Request, Response},
    mirror::{Cluster, Kind},
};

/// Iterates over the files, except the secrets that hold registry credentials.
fn visible_files(cluster: &Cluster, kind: FileKind) -> impl Iterator<Item = &FileInfo> {
    cluster.files(kind).values().filter(|info| !file::is_hidden(&info.name))
}

async fn find(api: &Api, kind: FileKind, reference: &str) -> Result<FileInfo> {
    let cluster = api.mirror.manager().await?;
    lookup(
        kind.noun(),
        reference,
        visible_files(&cluster, kind).map(|info| (&info.meta.id, &info.name, info)),
    )
    .cloned()
}

async fn render(api: &Api, kind: FileKind, info: &FileInfo) -> Result<Value> {
    let data = match kind {
        FileKind::Secret => None,
        FileKind::Config => Some(api.configs.get(&api.netd, &api.mirror, info).await?),
    };
    Ok(file::to_docker(info, data.as_deref()))
}

/// Waits until the mirror has caught up, so that the client's next read shows its own change.
async fn sync(api: &Api, kind: FileKind) {
    let kind = match kind {
        FileKind::Secret => Kind::Secrets,
        FileKind::Config => Kind::Configs,
    };
    api.mirror.sync(&[kind]).await;
}

fn matches(filters: &Filters, info: &FileInfo) -> bool {
    filters.prefix("name", &info.name)
        && filters.exact("names", &info.name)
        && filters.prefix("id", &info.meta.id)
        && filters.labels("label", &info.labels)
}

pub(crate) async fn list(api: &Api, kind: FileKind, request: Request) -> Answer {
    let cluster = api.mirror.manager().await?;
    let filters = Filters::parse(request.query.text("filters"), &["id", "label", "name", "names"])?;
    api.deployments.note_file_listing(api.client_pid, &filters);
    let wanted: Vec<_> = visible_files(&cluster, kind)
        .filter(|info| matches(&filters, info))
        .collect();

    let mut answer = Vec::new();
    for info in wanted {
        match render(api, kind, info).await {
            // The config was removed before its content could be fetched.
            Err(e) if e.status == 404 => {}
            rendered => answer.push(rendered?),
        }
    }
    Ok(Response::ok(&answer))
}

pub(crate) async fn inspect(api: &Api, kind: FileKind, reference: &str) -> Answer {
    let info = find(api, kind, reference).await?;
    Ok(Response::ok(&render(api, kind, &info).await?))
}

pub(crate) async fn create(api: &Api, kind: FileKind, mut request: Request) -> Answer {
    api.mirror.manager().await?;
    let body = request.json().await?;
    file_versions::refuse_replaced(&api.netd, kind, &body).await?;
    let outcome = file::create(&api.netd, kind, &body).await?;
    sync(api, kind).await;
    Ok(Response::json(201, &json!({"ID": outcome.id})))
}

pub(crate) async fn update(api: &Api, kind: FileKind, mut request: Request, reference: &str) -> Answer {
    let version = parse_version(kind.noun(), request.query.text("version"))?;
    let info = find(api, kind, reference).await?;
    let body = request.json().await?;
    file_versions::refuse_replaced(&api.netd, kind, &body).await?;
    file::update(&api.netd, kind, &info.name, &body, Some(version)).await?;
    sync(api, kind).await;
    Ok(Response::empty(200))
}

pub(crate) async fn remove(api: &Api, kind: FileKind, reference: &str) -> Answer {
    let info = find(api, kind, reference).await?;
    file::remove(&api.netd, kind, &info.name, &info.meta.id).await?;
    sync(api, kind).await;
    Ok(Response::empty(204))
}
