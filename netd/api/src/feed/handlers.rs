//! Handles `/v1/watch/RESOURCE`, which streams a snapshot and then each change as lines of JSON.
//!
//! The handlers differ only in the type of their lines, which the OpenAPI document needs. [`task_changes`] is
//! the leader's internal route from which other nodes copy the changes of tasks.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Extension,
    body::Body,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream};
use model::api::{
    EndpointInfo, Event, FileInfo, JobInfo, NetworkInfo, NodeInfo, ServiceInfo, TaskHistory, TaskInfo, WatchLine,
};
use netd_peer::Caller;
use netd_support::sync::watch;
use serde::Deserialize;
use tokio::time::timeout;

use super::{
    CATCH_UP_TIMEOUT, Feeds, Resource, catch_up,
    change_log::ChangeLog,
    cursor::Cursor,
    position::Position,
    task_mirror::{self, MirrorAnswer, MirrorQuery},
};
use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, Lines},
        labels::Selector,
        page::FROM_SNAPSHOT,
        parameters::Query,
        reader::Reader,
    },
};

/// How long the leader holds a request for changes of tasks. Below the timeout of requests between nodes.
const LONG_POLL: Duration = Duration::from_secs(5);

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct FeedQuery {
    /// Continues after this position, from a line or a list's header `netd-position`; 410 if it is gone. Default, or
    /// `0`: begins with everything.
    resume: Option<String>,
    /// Conditions that must all hold, separated by commas: `KEY`, `!KEY`, `KEY=VALUE`, `KEY!=VALUE`.
    #[serde(default)]
    #[schemars(with = "String")]
    label: Selector,
    /// Sends `synced` with `revision` whenever the node's revision rises, so that a client can await its own change.
    #[serde(default)]
    revisions: bool,
}

type Watched<T> = Result<Lines<WatchLine<T>>, Fail>;

pub(crate) async fn services(State(daemon): State<ApiState>, Query(query): Query<FeedQuery>) -> Watched<ServiceInfo> {
    Ok(Lines(open_watch(&daemon, Resource::Services, query).await?.into()))
}

pub(crate) async fn networks(State(daemon): State<ApiState>, Query(query): Query<FeedQuery>) -> Watched<NetworkInfo> {
    Ok(Lines(open_watch(&daemon, Resource::Networks, query).await?.into()))
}

pub(crate) async fn nodes(State(daemon): State<ApiState>, Query(query): Query<FeedQuery>) -> Watched<NodeInfo> {
    Ok(Lines(open_watch(&daemon, Resource::Nodes, query).await?.into()))
}

pub(crate) async fn secrets(State(daemon): State<ApiState>, Query(query): Query<FeedQuery>) -> Watched<FileInfo> {
    Ok(Lines(open_watch(&daemon, Resource::Secrets, query).await?.into()))
}

pub(crate) async fn configs(State(daemon): State<ApiState>, Query(query): Query<FeedQuery>) -> Watched<FileInfo> {
    Ok(Lines(open_watch(&daemon, Resource::Configs, query).await?.into()))
}

pub(crate) async fn tasks(State(daemon): State<ApiState>, Query(query): Query<FeedQuery>) -> Watched<TaskInfo> {
    Ok(Lines(open_watch(&daemon, Resource::Tasks, query).await?.into()))
}

pub(crate) async fn task_history(
    State(daemon): State<ApiState>,
    Query(query): Query<FeedQuery>,
) -> Watched<TaskHistory> {
    Ok(Lines(open_watch(&daemon, Resource::TaskHistory, query).await?.into()))
}

pub(crate) async fn jobs(State(daemon): State<ApiState>, Query(query): Query<FeedQuery>) -> Watched<JobInfo> {
    Ok(Lines(open_watch(&daemon, Resource::Jobs, query).await?.into()))
}

pub(crate) async fn endpoints(State(daemon): State<ApiState>, Query(query): Query<FeedQuery>) -> Watched<EndpointInfo> {
    Ok(Lines(open_watch(&daemon, Resource::Endpoints, query).await?.into()))
}

pub(crate) async fn events(State(daemon): State<ApiState>, Query(query): Query<FeedQuery>) -> Watched<Event> {
    Ok(Lines(open_watch(&daemon, Resource::Events, query).await?.into()))
}

/// Brings the feed up to date, and starts a stream that lasts until this node's membership changes.
///
/// Responds with 410 if the position to resume from is not in the history.
async fn open_watch(daemon: &ApiState, resource: Resource, query: FeedQuery) -> Result<Response, Fail> {
    let resume = query.resume.filter(|text| text != FROM_SNAPSHOT);
    let resume: Option<Position> = resume.map(|text| text.parse()).transpose()?;
    let mut membership = daemon.cluster_changes();
    let member = daemon.cluster()?;
    let feeds = Feeds::of(daemon, &member);

    if resource.follows_facts() {
        daemon.wait_ready().await;
    }
    if resource == Resource::Events {
        // The other events need no leader.
        let _ = timeout(CATCH_UP_TIMEOUT, feeds.refresh(&member, Resource::Tasks)).await;
    }
    feeds.refresh(&member, resource).await?;
    feeds.get(resource).start_journal(&member).await?;

    let changes = feeds.get(resource).subscribe();
    let log = changes.borrow().clone();
    if let Some(position) = resume
        && let Err(gone) = log.continues(position)
    {
        // The client takes a snapshot next, which must not be older than its position. With a manager connected, a
        // revision that does not arrive was lost in a restore.
        if position.cluster == log.end.cluster
            && let Err(behind) = catch_up(&member, position.revision).await
            && !*member.to_manager.connected().borrow()
        {
            return Err(behind.into());
        }
        return Ok((StatusCode::GONE, Fail(gone)).into_response());
    }

    let watcher = Watcher {
        cursor: Cursor::new(&log, resume.map(|position| position.sequence), query.label),
        changes,
        reached: query.revisions.then(|| feeds.get(resource).reached.subscribe()),
        _tasks: (resource == Resource::Events).then(|| feeds.get(Resource::Tasks).subscribe()),
    };
    let chunks = stream::unfold(watcher, Watcher::next_chunk).take_until(async move { membership.changed().await });
    Ok(Body::from_stream(chunks.map(Ok::<_, Infallible>)).into_response())
}

/// The state of one client's stream.
struct Watcher {
    cursor: Cursor,
    /// The revision that the feed has reached, if the client has asked for revisions.
    reached: Option<watch::Receiver<u64>>,
    changes: watch::Receiver<Arc<ChangeLog>>,
    /// Keeps the feed of tasks running, which makes their events.
    _tasks: Option<watch::Receiver<Arc<ChangeLog>>>,
}

impl Watcher {
    /// Waits for the next lines. `None` ends the stream, for example when the watcher has fallen too far behind.
    async fn next_chunk(mut self) -> Option<(Vec<u8>, Watcher)> {
        // Lets short requests pass between the chunks of a snapshot.
        tokio::task::yield_now().await;
        loop {
            // The log is published first, so one that is read later has this revision.
            if let Some(reached) = &mut self.reached {
                self.cursor.announce(*reached.borrow_and_update());
            }
            let log = self.changes.borrow_and_update().clone();
            let mut chunk = self.cursor.read(&log)?;
            if !chunk.is_empty() {
                chunk.shrink_to_fit();
                return Some((chunk, self));
            }

            drop(log);
            match &mut self.reached {
                Some(reached) => tokio::select! {
                    changed = reached.changed() => changed.ok()?,
                    changed = self.changes.changed() => changed.ok()?,
                },
                None => self.changes.changed().await.ok()?,
            }
        }
    }
}

/// Sends the leader's tasks to another node. With `wait`, it is a long poll that ends at the next change.
pub(crate) async fn task_changes(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<MirrorQuery>,
) -> Result<Answer<MirrorAnswer>, Fail> {
    let member = daemon.cluster()?;
    let feeds = Feeds::of(&daemon, &member);
    let resource = if query.history {
        Resource::TaskHistory
    } else {
        Resource::Tasks
    };

    let (sources, end) = feeds.refresh(&member, resource).await?;
    let mut changes = feeds.get(resource).subscribe();
    if query.wait && query.resume == Some(end.to_string()) {
        let mut intent = member.intent_changes();
        tokio::select! {
            _ = timeout(LONG_POLL, changes.wait_for(|log| log.end != end)) => {}
            _ = intent.wait_for(|intent| query.revision.is_some_and(|known| intent.revision > known)) => {}
        }
    }

    let log = changes.borrow().clone();
    Ok(Answer(task_mirror::answer_query(
        &log,
        sources.intent.revision.max(log.end.revision),
        query,
        &Reader::of(&member, &caller),
    )?))
}
