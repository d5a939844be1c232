//! Reads the events of the local dockerd. All times are Unix times in nanoseconds.
//!
//! Each client gets its own stream from dockerd, so that dockerd applies the client's filters and API version.

use std::{future::ready, time::Duration};

use futures_util::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use netd_swarm::{Error, Result};
use serde_json::Value;

use crate::{
    dockerd::{Dockerd, with_timeout},
    event_log::NANOS_PER_SECOND,
    http::Request,
};

const PAST_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

pub(super) fn time_nanos(event: &Value) -> u64 {
    event["timeNano"].as_u64().unwrap_or_default()
}

/// Fetches the past events in a period; dockerd keeps its last 256. Returns none if dockerd does not answer.
pub(super) async fn fetch_past(dockerd: &Dockerd, request: &Request, since: u64, until: u64) -> Result<Vec<Value>> {
    let read = async { Ok(open_stream(dockerd, request, since, Some(until)).await?.collect().await) };
    match with_timeout(PAST_TIMEOUT, read).await {
        Err(error) if error.status >= 502 => Ok(Vec::new()),
        events => events,
    }
}

/// Streams the events from `since` on, forever. After a restart of dockerd, it continues after the last event.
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
                self.events = open_stream(&self.dockerd, &self.request, self.since, None).await.ok();
            }
            if let Some(events) = &mut self.events
                && let Some(event) = events.next().await
            {
                self.since = self.since.max(time_nanos(&event).saturating_add(1));
                return event;
            }

            self.events = None;
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }
}

fn format_timestamp(nanos: u64) -> String {
    format!("{}.{:09}", nanos / NANOS_PER_SECOND, nanos % NANOS_PER_SECOND)
}

async fn open_stream(
    dockerd: &Dockerd,
    request: &Request,
    since: u64,
    until: Option<u64>,
) -> Result<BoxStream<'static, Value>> {
    let mut request = request.without_body();
    // Docker 29 can send other formats, but the parser below needs one JSON object on each line.
    request.headers.remove("Accept");
    request.query.set("since", format_timestamp(since));
    request
        .query
        .set("until", until.map(format_timestamp).unwrap_or_default());

    let response = dockerd.forward(request).await?;
    if response.status != 200 {
        // This returns dockerd's own error, if the response is one.
        response.into_json().await?;
        return Err(Error::new(502, "dockerd sent no stream of events"));
    }

    let lines = response.body.lines();
    Ok(lines
        .filter_map(|line| ready(line.ok().and_then(|line| serde_json::from_slice(&line).ok())))
        .boxed())
}
