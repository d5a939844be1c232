//! `/v1/tasks` and the tasks of a node.

use axum::{
    Extension,
    extract::{Path, State},
};
use model::{
    Code, EndpointId,
    api::{Logs, LogsRequest, TaskView},
};
use netd_peer::Caller;

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, segment},
        body::Body,
        labels,
        node_ref::find,
        page::{FROM_SNAPSHOT, ListQuery, Page},
        parameters::Query,
    },
};

/// Returns the next chunk of a slot's logs.
pub(crate) async fn logs(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
    Body(ask): Body<LogsRequest>,
) -> Result<Answer<Logs>, Fail> {
    let id: EndpointId = segment(path)?;
    let c = d.cluster()?;
    let known = id.slot().filter(|(name, _)| c.intent().services.contains_key(name));
    let (service, slot) = known.ok_or_else(|| unknown(&id))?;
    Ok(Answer(
        c.manager()?
            .logs(&service, Some(slot), &ask, &c.facts(), caller.node)
            .await?,
    ))
}

pub(crate) async fn list(State(d): State<ApiState>, Query(q): Query<ListQuery>) -> Result<Page<TaskView>, Fail> {
    let c = d.cluster()?;
    let no_task = |id: &EndpointId| {
        model::BadValue::new(
            "after",
            id.as_str(),
            "is not the id of a task",
            "SERVICE.SLOT, such as web.1",
        )
    };
    let after = q
        .after::<EndpointId>()?
        .map(|id| id.slot().ok_or_else(|| no_task(&id)))
        .transpose()?;
    let intent = c.intent();
    let begun = after.as_ref().map(|(name, slot)| (name, slot.saturating_add(1)));
    let later = intent
        .services
        .after(begun.map(|(name, _)| name.clone()))
        .map(|(name, _)| (name, 0));
    let services = begun
        .into_iter()
        .chain(later)
        .filter(|(name, _)| q.label.matches(labels::of_service(&intent, Some(name))));
    let (items, last) = c.manager()?.task_page(services, q.limit(), &c.facts());
    // The leader answers, and its positions are not valid on the node that was asked.
    let position = Ok(FROM_SNAPSHOT.to_owned());
    Ok(Page {
        items,
        next: last.map(|id| id.to_string()),
        position,
    })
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
