//! Serves `GET /events`, by merging this program's event log and the events of the local dockerd into one stream.

mod local;
mod task_networks;

use std::{future::ready, io, ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use netd_swarm::{Error, Filters, Result, time};
use netd_util::clock::unix_nanos;
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    api::Api,
    event_log::{Cursor, Event},
    http::{Answer, Query, Request, Response, Version},
    overlay_twins,
};

pub(crate) use task_networks::record_task_networks;

/// The filters that name an actor, by its id or name.
const ACTOR_FILTERS: [&str; 9] = [
    "config",
    "container",
    "daemon",
    "network",
    "node",
    "plugin",
    "secret",
    "service",
    "volume",
];
/// How long the stream stays open after `until`, so that the last events can arrive.
const UNTIL_GRACE: Duration = Duration::from_millis(200);

/// Sends the past events of the requested period in their order, and then new ones as they happen.
pub(crate) async fn stream(api: &Api, mut request: Request) -> Answer {
    let filters = parse_filters(request.query.text("filters"))?;
    overlay_twins::widen_event_filter(&api.mirror.last(), &filters, &mut request.query);
    let now = unix_nanos();
    let version = request.version;
    let period = parse_period(&request.query, now)?;
    let since = *period.start();
    let until = *period.end();
    let wanted = move |event: &Event| period.contains(&event.nanos) && matches(event, &filters);

    let (past, cursor) = api.events.open(&wanted);
    let mut past: Vec<Value> = past.iter().map(Event::to_docker).collect();
    if since < now {
        let local = local::fetch_past(&api.dockerd, &request, since, until.min(now - 1)).await?;
        past.extend(local.into_iter().filter_map(|event| local_event(api, event)));
        past.sort_by_key(local::time_nanos);
    }

    let api = api.clone();
    let local = local::follow(api.dockerd.clone(), request, since.max(now))
        .filter(move |event| ready(local::time_nanos(event) <= until))
        .filter_map(move |event| ready(local_event(&api, event).map(Ok)));
    let remaining = until.checked_sub(now).map_or(Duration::ZERO, |remaining| {
        Duration::from_nanos(remaining) + UNTIL_GRACE
    });
    let live = stream::select(follow_log(cursor, wanted), local).take_until(sleep(remaining));

    let lines = stream::iter(past)
        .map(Ok)
        .chain(live)
        .map(move |event| Ok(encode_line(event?, version)));
    Ok(Response::stream("application/json", lines))
}

fn encode_line(mut event: Value, version: Option<Version>) -> Bytes {
    // API 1.52 has dropped the legacy fields.
    if version >= Some(Version::V1_52)
        && let Some(fields) = event.as_object_mut()
    {
        fields.retain(|key, _| !["status", "id", "from"].contains(&key.as_str()));
    }
    format!("{event}\n").into()
}

/// Rewrites one of dockerd's events for clients. Returns `None` if they must not see it.
fn local_event(api: &Api, mut event: Value) -> Option<Value> {
    // dockerd may be in a swarm of its own.
    if event["scope"] == "swarm" {
        return None;
    }
    let is_visible = overlay_twins::rewrite_event(&api.mirror.last(), &mut event);
    is_visible.then_some(event)
}

fn follow_log(cursor: Cursor, wanted: impl Fn(&Event) -> bool) -> impl Stream<Item = io::Result<Value>> {
    stream::try_unfold((cursor, wanted), |(mut cursor, wanted)| async move {
        while let Some(event) = cursor.next().await {
            if wanted(&event) {
                return Ok(Some((event.to_docker(), (cursor, wanted))));
            }
        }
        Err(io::Error::other("the client reads its events too slowly"))
    })
}

/// Parses the filters, and accepts any key. Unlike its lists, dockerd's events ignore unknown filters.
fn parse_filters(text: &str) -> Result<Filters> {
    let raw_filters: serde_json::Map<String, Value> = serde_json::from_str(text).unwrap_or_default();
    Filters::parse(text, &raw_filters.keys().map(String::as_str).collect::<Vec<_>>())
}

fn parse_optional_time(text: &str) -> Result<Option<u64>> {
    if text.is_empty() {
        return Ok(None);
    }
    time::parse(text).map(Some)
}

/// Parses `since` and `until` to Unix times in nanoseconds. With neither, the period starts `now`.
fn parse_period(query: &Query, now: u64) -> Result<RangeInclusive<u64>> {
    let since_text = query.text("since");
    let until_text = query.text("until");
    match (parse_optional_time(since_text)?, parse_optional_time(until_text)?) {
        (Some(since), Some(until)) if since > until => Err(Error::invalid(format!(
            "`since` time ({since_text}) cannot be after `until` time ({until_text})"
        ))),
        (None, None) => Ok(now..=u64::MAX),
        (since, until) => Ok(since.unwrap_or(0)..=until.unwrap_or(u64::MAX)),
    }
}

fn matches(event: &Event, filters: &Filters) -> bool {
    let name = event.attributes.get("name").map_or("", String::as_str);
    let image = if event.kind == "container" {
        event.attributes.get("image")
    } else {
        None
    };

    let matches_type = filters.exact("scope", event.scope)
        && filters.exact("type", event.kind)
        && filters.any("event", |wanted| matches_with_suffix(event.action, wanted));
    let matches_actor = ACTOR_FILTERS
        .iter()
        .all(|key| filters.prefix(key, &event.id) || filters.prefix(key, name));
    let matches_image = filters.any("image", |wanted| {
        image.is_some_and(|image| matches_with_suffix(image, wanted))
    });
    matches_type && matches_actor && matches_image && filters.labels("label", &event.attributes)
}

/// Whether `text` is `wanted`, perhaps followed by `:` or `@` and more.
///
/// So `health_status` matches all its values, and a repository matches all its tags and digests.
fn matches_with_suffix(text: &str, wanted: &str) -> bool {
    text.strip_prefix(wanted)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '@']))
}
