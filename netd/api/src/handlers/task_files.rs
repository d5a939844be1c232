//! The road of a task's secrets and configs: from a manager's log over the node's stream to the runner.
//!
//! A worker's netd keeps no copy.

use axum::{
    Extension,
    extract::{Path, State},
};
use cluster::files::placed_task;
use model::{ApiError, Code, EndpointId, NodeId, api::TaskFiles};
use netd_manager::Manager;
use netd_peer::Caller;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    ApiState,
    forward::stream_query::{from_manager, not_offered},
    http::{
        answer::{Answer, Fail, segment},
        parameters::Query,
    },
};

pub(crate) const PATH: &str = "/internal/task-files/{id}";

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct FilesQuery {
    /// The `generation` of the task's assignment.
    generation: u64,
    /// The id of the container's run, for `{{.Task.ID}}`. Send it only after an answer with `per_run`.
    run: Option<EndpointId>,
}

pub(crate) async fn for_runner(
    State(d): State<ApiState>,
    path: Path<String>,
    Query(FilesQuery { generation, run }): Query<FilesQuery>,
) -> Result<Answer<TaskFiles>, Fail> {
    let id: EndpointId = segment(path)?;
    let c = d.cluster()?;
    placed_task(&c.intent(), c.me, &id, generation)?;
    let files = match c.manager_now() {
        Some(m) => deliver(&m, c.me, &id, generation, run),
        None => {
            let run = run.map(|run| format!("&run={run}")).unwrap_or_default();
            from_manager(
                &c,
                &format!("{}?generation={generation}{run}", PATH.replace("{id}", id.as_str())),
            )
            .await
        }
    };
    match files {
        Err(e) if e.reason == "not_placed_here" => {
            let message = format!("this node and its manager do not agree yet on the task {id}");
            Err(Fail(
                ApiError::new(Code::Unavailable, message, "netctl status").because("behind"),
            ))
        }
        files => Ok(Answer(files?)),
    }
}

/// The caller's node comes from the certificate of its stream.
pub(crate) async fn for_node(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
    Query(FilesQuery { generation, run }): Query<FilesQuery>,
) -> Result<Answer<TaskFiles>, Fail> {
    let node = caller.node.ok_or_else(|| not_offered(PATH))?;
    let c = d.cluster()?;
    let m = c.manager()?;
    Ok(Answer(deliver(&m, node, &segment(path)?, generation, run)?))
}

fn deliver(
    m: &Manager,
    node: NodeId,
    id: &EndpointId,
    generation: u64,
    run: Option<EndpointId>,
) -> Result<TaskFiles, ApiError> {
    let (files, intent) = m.store.with(|state| (state.files().clone(), state.intent()));
    let mut delivered = files.deliver(&intent, node, id, generation, run.as_ref().map(EndpointId::as_str))?;
    netd_leader::https::Stored::insert_bundle(m, id, &mut delivered)?;
    Ok(delivered)
}
