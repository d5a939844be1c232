//! dockerd's events. Each client has its own stream, so dockerd applies its filters and its version.

use std::{future::ready, time::Duration};

use futures_util::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use netd_swarm::{Error, Result};
use serde_json::Value;

use crate::{
    dockerd::{Dockerd, within},
    event_log::NANOS_PER_SECOND,
    http::Request,
};

const PAST_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT: Duration = Duration::from_millis(250);

pub(super) fn nanos(event: &Value) -> u64 {
    event["timeNano"].as_u64().unwrap_or_default()
}

/// dockerd keeps its last 256 events. An absent one has none.
pub(super) async fn past(dockerd: &Dockerd, request: &Request, since: u64, until: u64) -> Result<Vec<Value>> {
    let read = async { Ok(open(dockerd, request, since, Some(until)).await?.collect().await) };
    match within(PAST_TIMEOUT, read).await {
        Err(error) if error.status >= 502 => Ok(Vec::new()),
        events => events,
    }
}

/// Never ends: when dockerd is back after a restart, the stream continues after the last event.
pub(super) fn follow(dockerd: Dockerd, request: Request, since: u64) -> impl Stream<Item = Value> {
    let follower = Follower {
        dockerd,
        request,
        since,
        events: None,
    };
    stream::unfold(follower, |mut follower| async move {
        Some((follower.next().await, follower))
    })
}

struct Follower {
    dockerd: Dockerd,
    request: Request,
    since: u64,
    events: Option<BoxStream<'static, Value>>,
}

impl Follower {
    async fn next(&mut self) -> Value {
        loop {
            if self.events.is_none() {
                self.events = open(&self.dockerd, &self.request, self.since, None).await.ok();
            }
            if let Some(events) = &mut self.events
                && let Some(event) = events.next().await
            {
                self.since = self.since.max(nanos(&event).saturating_add(1));
                return event;
            }
            self.events = None;
            tokio::time::sleep(RECONNECT).await;
        }
    }
}

async fn open(
    dockerd: &Dockerd,
    request: &Request,
    since: u64,
    until: Option<u64>,
) -> Result<BoxStream<'static, Value>> {
    let stamp = |nanos| format!("{}.{:09}", nanos / NANOS_PER_SECOND, nanos % NANOS_PER_SECOND);
    let mut request = request.without_body();
    // Docker 29 offers other formats than lines.
    request.headers.remove("Accept");
    request.query.set("since", stamp(since));
    request.query.set("until", until.map(stamp).unwrap_or_default());
    let response = dockerd.forward(request).await?;
    if response.status != 200 {
        response.into_json().await?;
        return Err(Error::new(502, "dockerd sent no stream of events"));
    }
    let lines = response.body.lines();
    Ok(lines
        .filter_map(|line| ready(line.ok().and_then(|line| serde_json::from_slice(&line).ok())))
        .boxed())
}
