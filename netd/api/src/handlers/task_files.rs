//! Delivers a task's secrets and configs to the runner that starts the task.
//!
//! The files are in the managers' log. A worker fetches them over its stream for each request, and keeps no
//! copy.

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
    forward::stream_query::{not_offered, query_manager},
    http::{
        answer::{Answer, Fail, parse_segment},
        parameters::Query,
    },
};

/// The managers' internal route for these requests.
pub(crate) const PATH: &str = "/internal/task-files/{id}";

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct FilesQuery {
    /// The `generation` of the task's assignment.
    generation: u64,
    /// The id of the container's run, for `{{.Task.ID}}`. Send it only after an answer with `per_run`.
    run: Option<EndpointId>,
}

/// Returns the files of a task on this node to its runner.
pub(crate) async fn for_runner(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Query(FilesQuery { generation, run }): Query<FilesQuery>,
) -> Result<Answer<TaskFiles>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    let member = daemon.cluster()?;
    placed_task(&member.intent(), member.me, &id, generation)?;

    let files = match member.manager_now() {
        Some(manager) => read_files(&manager, member.me, &id, generation, run),
        None => {
            let run = run.map(|run| format!("&run={run}")).unwrap_or_default();
            let path = PATH.replace("{id}", id.as_str());
            query_manager(&member, &format!("{path}?generation={generation}{run}")).await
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

/// Handles [`PATH`] on a manager. The certificate of its stream identifies the node, which gets only its own
/// tasks' files.
pub(crate) async fn for_node(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
    Query(FilesQuery { generation, run }): Query<FilesQuery>,
) -> Result<Answer<TaskFiles>, Fail> {
    let node = caller.node.ok_or_else(|| not_offered(PATH))?;
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    Ok(Answer(read_files(
        &manager,
        node,
        &parse_segment(path)?,
        generation,
        run,
    )?))
}

/// Reads a task's files from the log. Fails unless the task is placed on `node`.
fn read_files(
    manager: &Manager,
    node: NodeId,
    id: &EndpointId,
    generation: u64,
    run: Option<EndpointId>,
) -> Result<TaskFiles, ApiError> {
    let (files, intent) = manager.store.with(|state| (state.files().clone(), state.intent()));
    let mut delivered = files.deliver(&intent, node, id, generation, run.as_ref().map(EndpointId::as_str))?;
    netd_leader::https::Stored::insert_bundle(manager, id, &mut delivered)?;
    netd_leader::job::insert_input(manager, id, &mut delivered);
    Ok(delivered)
}
