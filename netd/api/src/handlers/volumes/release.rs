//! Handles `POST /v1/volumes/release`, which lets replicas go on without the files that they have had at a path.

use std::collections::BTreeSet;

use axum::extract::State;
use cluster::volumes::{FilesToRelease, VolumeChange};
use model::{
    Intent, NodeId,
    api::{ChangeAnswer, ReleaseFiles},
    replica_files::RecordedFiles,
    task_data::normalize_target,
};
use netd_leader::volumes::{find_copies_of_files, leader::Leader};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref,
    },
};

pub(crate) async fn release(
    State(daemon): State<ApiState>,
    Body(mut request): Body<ReleaseFiles>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let leader = Leader::settled(&daemon).await?;
    let intent = leader.intent();
    request.path = normalize_target(&request.path);

    let before = recorded_files(&intent, &request);
    let node = match &request.node {
        Some(text) => Some(find_node(&leader, &before, text)?),
        None => None,
    };
    let files = FilesToRelease {
        service: &request.service,
        target: &request.path,
        node,
        source: request.source.as_deref(),
    };
    find_copies_of_files(&leader, &files).await?;
    files.refuse_start_elsewhere(&leader.intent())?;

    let change = VolumeChange::Release {
        service: request.service.clone(),
        target: request.path.clone(),
        node,
        source: request.source.clone(),
    };
    let revision = leader.record(change).await?;

    let after = recorded_files(&leader.intent(), &request);
    let released = before.iter().filter(|files| !after.contains(files));
    let places = list_places(released);

    let ReleaseFiles { service, path, .. } = request;
    let message = if places.is_empty() {
        format!("the files of {service} at {path} are released already")
    } else {
        format!("released the files of {service} at {path}: {places}; none is deleted")
    };
    Ok(Answer(ChangeAnswer { revision, message }))
}

fn list_places<'a>(recorded: impl Iterator<Item = &'a RecordedFiles>) -> String {
    let places = BTreeSet::from_iter(recorded.map(|files| format!("{} on {}", files.source, files.hostname)));
    Vec::from_iter(places).join(", ")
}

fn recorded_files(intent: &Intent, request: &ReleaseFiles) -> Vec<RecordedFiles> {
    let replicas = intent.fields.cluster.replica_files.values();
    replicas
        .filter(|replica| replica.service == request.service)
        .flat_map(|replica| &replica.files)
        .filter(|files| files.target == request.path)
        .filter(|files| request.source.as_ref().is_none_or(|source| *source == files.source))
        .cloned()
        .collect()
}

/// Resolves a node's id or host name. A removed node with files comes before a new one of the same name.
fn find_node(leader: &Leader, recorded: &[RecordedFiles], text: &str) -> Result<NodeId, Fail> {
    let intent = leader.intent();
    let mut of_removed_nodes = recorded.iter().filter(|files| !intent.nodes.contains_key(&files.node));
    match of_removed_nodes.find(|files| files.hostname == text || NodeId::certain(text) == Some(files.node)) {
        Some(files) => Ok(files.node),
        None => node_ref::find_node(&leader.member, text),
    }
}
