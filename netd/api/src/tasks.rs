//! `/v1/tasks` and the tasks of a node.

use axum::extract::{Path, State};
use model::{
    Code, EndpointId,
    api::{Logs, LogsRequest, TaskView},
};

use crate::{
    ApiState,
    answer::{Answer, Fail, segment},
    body::Body,
    node_ref::find,
};

/// Returns the next chunk of a slot's logs.
pub(crate) async fn logs(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(ask): Body<LogsRequest>,
) -> Result<Answer<Logs>, Fail> {
    let id: EndpointId = segment(path)?;
    let c = d.cluster()?;
    let known = id.slot().filter(|(name, _)| c.intent().services.contains_key(name));
    let (service, slot) = known.ok_or_else(|| unknown(&id))?;
    Ok(Answer(c.manager()?.logs(&service, Some(slot), &ask, &c.facts()).await?))
}

pub(crate) async fn list(State(d): State<ApiState>) -> Result<Answer<Vec<TaskView>>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(c.manager()?.all_tasks(&c.intent(), &c.facts(), |_| true)))
}

pub(crate) async fn one(State(d): State<ApiState>, path: Path<String>) -> Result<Answer<Vec<TaskView>>, Fail> {
    let id: EndpointId = segment(path)?;
    let c = d.cluster()?;
    let m = c.manager()?;
    let mut tasks = id
        .slot()
        .map(|(name, _)| m.tasks(&name, &c.facts()))
        .unwrap_or_default();
    tasks.retain(|t| t.id == id);
    match tasks.is_empty() {
        false => Ok(Answer(tasks)),
        true => Err(unknown(&id)),
    }
}

pub(crate) async fn on(State(d): State<ApiState>, Path(text): Path<String>) -> Result<Answer<Vec<TaskView>>, Fail> {
    let c = d.cluster()?;
    let node = find(&c, &text)?;
    Ok(Answer(
        c.manager()?.all_tasks(&c.intent(), &c.facts(), |t| t.node == node),
    ))
}

pub(crate) fn unknown(id: &EndpointId) -> Fail {
    Fail::new(Code::NotFound, format!("no task {id}"), "netctl task ls")
}
