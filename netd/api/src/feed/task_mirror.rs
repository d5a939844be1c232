//! Copies the leader's log of tasks to another node. Only the leader has the nodes' reports.
//!
//! The other node calls [`fetch`] for a paged snapshot or the latest changes, and [`wait`] as a long poll in
//! between.

use std::collections::BTreeMap;

use cluster::redaction;
use model::{ApiError, Code, EndpointId, Shared};
use netd_lifecycle::ClusterMember;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    Resource,
    change_log::{Batch, Change, ChangeLog, Object},
    position::Position,
};
use crate::{forward::stream_query::query_manager, http::reader::Reader};

/// The leader's route for these queries.
pub(crate) const TASK_CHANGES: &str = "/internal/task-changes";
/// Tasks in a page of a snapshot.
const PAGE_SIZE: usize = 2000;

#[derive(Deserialize, schemars::JsonSchema)]
pub(crate) struct MirrorQuery {
    /// Asks for the changes after this position. Without it, asks for a page of the snapshot.
    pub(super) resume: Option<String>,
    after: Option<String>,
    /// Asks for no changes, but for an answer as soon as there are some.
    #[serde(default)]
    pub(super) wait: bool,
    /// Asks about the log of `task-history`.
    #[serde(default)]
    pub(super) history: bool,
    /// Also ends the wait when the leader's revision exceeds this.
    pub(super) revision: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MirrorAnswer {
    end: Position,
    /// Revision of the leader's intent.
    revision: u64,
    changes: Vec<Change>,
}

/// Answers another node's query from the leader's `log`.
pub(super) fn answer_query(
    log: &ChangeLog,
    revision: u64,
    query: MirrorQuery,
    reader: &Reader,
) -> Result<MirrorAnswer, ApiError> {
    let mut changes: Vec<Change> = match query.resume {
        _ if query.wait => Vec::new(),
        Some(text) => {
            let position = text.parse()?;
            log.continues(position)?;
            let records = log.history.after(Some(position.sequence));
            records
                .map(|(_, record)| (record.key.clone(), record.object.clone()))
                .collect()
        }
        None => {
            let page = log.objects.after(query.after).take(PAGE_SIZE);
            page.map(|(key, object)| (key.clone(), Some(object.clone()))).collect()
        }
    };
    if reader.is_confined() {
        let objects = changes.iter_mut().filter_map(|(_, object)| object.as_mut());
        objects.for_each(|object| redact(object, reader));
    }
    Ok(MirrorAnswer {
        end: log.end,
        revision,
        changes,
    })
}

/// Hides the messages and labels of a foreign task, or of its history.
fn redact(object: &mut Shared<Object>, reader: &Reader) {
    let mut task: Value = serde_json::from_str(&object.json).unwrap_or_default();
    let slot = EndpointId::deserialize(&task["id"]).ok().and_then(|id| id.slot());
    if slot.is_some_and(|(service, _)| !reader.is_foreign(&service)) {
        return;
    }

    let statuses = match task.get_mut("runs") {
        Some(Value::Array(runs)) => runs.as_mut_slice(),
        _ => std::slice::from_mut(&mut task),
    };
    for status in statuses {
        if let Some(Value::String(message)) = status.get_mut("message") {
            redaction::hide_message(message);
        }
    }
    object.json = task.to_string();
    redaction::keep_known_labels(&mut object.labels);
}

async fn request_changes(
    member: &ClusterMember,
    resource: Resource,
    parameters: &str,
) -> Result<MirrorAnswer, ApiError> {
    let history = resource == Resource::TaskHistory;
    query_manager(member, &format!("{TASK_CHANGES}?history={history}&{parameters}"))
        .await
        .map_err(|e| match e.code {
            // The leader has changed, or no longer has the position.
            Code::Conflict => ApiError {
                code: Code::Unavailable,
                retryable: true,
                ..e
            },
            _ => e,
        })
}

/// Waits until the leader's log has advanced past `position`, or its state past `revision`, or for a few
/// seconds.
pub(super) async fn wait(member: &ClusterMember, resource: Resource, position: Position, revision: u64) {
    // The next fetch meets the same error.
    let _ = request_changes(
        member,
        resource,
        &format!("resume={position}&wait=true&revision={revision}"),
    )
    .await;
}

/// Fetches the changes after `position` in the leader's log, or else all tasks. Also returns the new position.
pub(super) async fn fetch(
    member: &ClusterMember,
    resource: Resource,
    position: Option<Position>,
) -> Result<(Batch, Position), ApiError> {
    if let Some(position) = position
        && let Ok(MirrorAnswer { end, revision, changes }) =
            request_changes(member, resource, &format!("resume={position}")).await
    {
        return Ok((
            Batch {
                revision,
                complete: false,
                changes,
            },
            end,
        ));
    }

    let mut page = request_changes(member, resource, "after=").await?;
    let start = page.end;
    let mut tasks = BTreeMap::new();
    while let Some((last, _)) = page.changes.last() {
        let parameters = format!("after={last}");
        tasks.extend(page.changes);
        page = request_changes(member, resource, &parameters).await?;
    }

    // The log may have changed between the pages. Replaying the changes since the first page makes them consistent.
    let MirrorAnswer { end, revision, changes } = request_changes(member, resource, &format!("resume={start}")).await?;
    tasks.extend(changes);
    Ok((
        Batch {
            revision,
            complete: true,
            changes: tasks.into_iter().collect(),
        },
        end,
    ))
}
