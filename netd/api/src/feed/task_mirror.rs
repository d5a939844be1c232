//! Copies the leader's log of tasks to another node. Only the leader has the nodes' reports.

use std::collections::BTreeMap;

use model::{ApiError, Code};
use netd_lifecycle::ClusterMember;
use serde::{Deserialize, Serialize};

use super::{
    Resource,
    change_log::{Batch, Change, ChangeLog},
    position::Position,
};
use crate::forward::stream_query::from_manager;

pub(crate) const TASK_CHANGES: &str = "/internal/task-changes";
/// Tasks in a page of a snapshot.
const PAGE: usize = 2000;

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

pub(super) fn answer(log: &ChangeLog, revision: u64, query: MirrorQuery) -> Result<MirrorAnswer, ApiError> {
    let changes = match query.resume {
        _ if query.wait => Vec::new(),
        Some(text) => {
            let position = text.parse()?;
            log.continues(position)?;
            let records = log.history.after(Some(position.sequence));
            records.map(|(_, r)| (r.key.clone(), r.object.clone())).collect()
        }
        None => {
            let page = log.objects.after(query.after).take(PAGE);
            page.map(|(key, object)| (key.clone(), Some(object.clone()))).collect()
        }
    };
    Ok(MirrorAnswer {
        end: log.end,
        revision,
        changes,
    })
}

async fn ask(c: &ClusterMember, resource: Resource, parameters: &str) -> Result<MirrorAnswer, ApiError> {
    let history = resource == Resource::TaskHistory;
    from_manager(c, &format!("{TASK_CHANGES}?history={history}&{parameters}"))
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

/// Returns when the leader's log has left `position` or its intent `revision`, or after a few seconds.
pub(super) async fn wait(c: &ClusterMember, resource: Resource, position: Position, revision: u64) {
    // The next fetch meets the same error.
    let _ = ask(c, resource, &format!("resume={position}&wait=true&revision={revision}")).await;
}

/// The changes after `position` in the leader's log, or else all tasks. Also returns the new position.
pub(super) async fn fetch(
    c: &ClusterMember,
    resource: Resource,
    position: Option<Position>,
) -> Result<(Batch, Position), ApiError> {
    if let Some(position) = position
        && let Ok(MirrorAnswer { end, revision, changes }) = ask(c, resource, &format!("resume={position}")).await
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
    let mut page = ask(c, resource, "after=").await?;
    let (start, mut tasks) = (page.end, BTreeMap::new());
    while let Some((last, _)) = page.changes.last() {
        let parameters = format!("after={last}");
        tasks.extend(page.changes);
        page = ask(c, resource, &parameters).await?;
    }
    // The pages are of different moments. The changes since the first bring them to one.
    let MirrorAnswer { end, revision, changes } = ask(c, resource, &format!("resume={start}")).await?;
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
