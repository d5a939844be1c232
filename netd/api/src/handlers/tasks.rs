//! Handles `/v1/tasks`, and the tasks of a service or a node. The leader answers from the nodes' reports.
//!
//! A task's id is `SERVICE.SLOT`, where the slot numbers a replica. One slot can have several tasks over time.

use std::num::NonZeroUsize;

use axum::{
    Extension,
    extract::{Path, State},
};
use model::{
    BadValue, Code, EndpointId, Name,
    api::{Logs, LogsRequest, TaskView},
    limits::MAX_UNPAGED_REPLICAS,
};
use netd_peer::Caller;

use super::services::unknown_service;
use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
        labels,
        node_ref::find_node,
        page::{FROM_SNAPSHOT, ListQuery, Page},
        parameters::Query,
        reader::Reader,
    },
};

/// Returns the next chunk of a slot's logs.
pub(crate) async fn logs(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
    Body(req): Body<LogsRequest>,
) -> Result<Answer<Logs>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    let member = daemon.cluster()?;
    let known = id
        .slot()
        .filter(|(name, _)| member.intent().services.contains_key(name));
    let (service, slot) = known.ok_or_else(|| unknown_task(&id))?;

    Ok(Answer(
        member
            .manager()?
            .logs(&service, Some(slot), &req, &member.facts(), caller.node)
            .await?,
    ))
}

/// Lists a page of tasks, ordered by service and slot.
pub(crate) async fn list(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<ListQuery>,
) -> Result<Page<TaskView>, Fail> {
    let member = daemon.cluster()?;
    let after = parse_after(query.after.as_deref())?;
    let intent = member.intent();

    // Pair each service with its first slot to list. The previous page may have ended within a service.
    let resumed = after.as_ref().map(|(name, slot)| (name, slot.saturating_add(1)));
    let later = intent
        .services
        .after(resumed.map(|(name, _)| name.clone()))
        .map(|(name, _)| (name, 0));
    let reader = Reader::of(&member, &caller);
    let services = resumed.into_iter().chain(later).filter(|(name, _)| {
        let mut labels = labels::of_service(&intent, Some(name)).clone();
        if reader.is_foreign(name) {
            cluster::redaction::keep_known_labels(&mut labels);
        }
        query.label.matches(&labels)
    });
    let (items, last) = member.manager()?.task_page(services, query.limit(), &member.facts());

    // The leader answers, and its positions are not valid on the node that was asked.
    let position = Ok(FROM_SNAPSHOT.to_owned());
    Ok(Page {
        items: reader.hide_messages(items),
        next: last.map(|id| id.to_string()),
        position,
    })
}

#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ServiceTasksQuery {
    /// Most slots in the answer. If more follow, the header `netd-next` has the value for `after`. A service with more
    /// than 100,000 replicas needs it.
    limit: Option<NonZeroUsize>,
    /// The list begins after the slot of this task.
    after: Option<String>,
}

/// Lists the tasks of a service by slot, all or one page.
pub(crate) async fn list_of_service(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
    Query(query): Query<ServiceTasksQuery>,
) -> Result<Page<TaskView>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let intent = member.intent();
    let service = intent
        .services
        .get(&name)
        .ok_or_else(|| unknown_service(&member, &name))?;
    let (manager, facts) = (member.manager()?, member.facts());

    let first_slot = parse_after(query.after.as_deref())?.map(|(_, slot)| slot.saturating_add(1));
    let (items, last) = if query.limit.is_some() || first_slot.is_some() {
        manager.record_ends_of_job(&name);
        let limit = query.limit.map_or(usize::MAX, NonZeroUsize::get);
        manager.task_page(std::iter::once((&name, first_slot.unwrap_or(0))), limit, &facts)
    } else if service.spec.replicas <= MAX_UNPAGED_REPLICAS {
        (manager.tasks(&name, &facts), None)
    } else {
        return Err(Fail::new(
            Code::Invalid,
            format!("{name} has more than {MAX_UNPAGED_REPLICAS} replicas, which are too many for one response"),
            "ask for pages, with the parameters limit and after",
        ));
    };
    Ok(Page {
        items: Reader::of(&member, &caller).hide_messages(items),
        next: last.map(|id| id.to_string()),
        position: Ok(FROM_SNAPSHOT.to_owned()),
    })
}

/// Parses the parameter `after` into a service and a slot.
fn parse_after(after: Option<&str>) -> Result<Option<(Name, u32)>, BadValue> {
    let Some(id) = after.map(str::parse::<EndpointId>).transpose()? else {
        return Ok(None);
    };
    match id.slot() {
        Some(slot) => Ok(Some(slot)),
        None => Err(BadValue::new(
            "after",
            id.as_str(),
            "is not the id of a task",
            "SERVICE.SLOT, such as web.1",
        )),
    }
}

/// Lists the tasks of one slot, newest first.
pub(crate) async fn inspect(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    path: Path<String>,
) -> Result<Answer<Vec<TaskView>>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    let member = daemon.cluster()?;
    let manager = member.manager()?;

    let mut tasks = id
        .slot()
        .map(|(name, _)| manager.tasks(&name, &member.facts()))
        .unwrap_or_default();
    tasks.retain(|task| task.id == id);
    if tasks.is_empty() {
        return Err(unknown_task(&id));
    }
    Ok(Answer(Reader::of(&member, &caller).hide_messages(tasks)))
}

pub(crate) async fn list_on_node(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Path(node_name): Path<String>,
) -> Result<Answer<Vec<TaskView>>, Fail> {
    let member = daemon.cluster()?;
    let node = find_node(&member, &node_name)?;
    let tasks = member
        .manager()?
        .all_tasks(&member.intent(), &member.facts(), |task| task.node == node);
    Ok(Answer(Reader::of(&member, &caller).hide_messages(tasks)))
}

pub(crate) fn unknown_task(id: &EndpointId) -> Fail {
    Fail::new(Code::NotFound, format!("no task {id}"), "netctl task ls")
}
