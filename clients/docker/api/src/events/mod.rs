//! `/events`: Swarm's events and dockerd's in one stream.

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
const ACTORS: [&str; 9] = [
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
/// Time for the last events before `until` to arrive.
const LAST_EVENTS: Duration = Duration::from_millis(200);

pub(crate) async fn stream(api: &Api, mut request: Request) -> Answer {
    let filters = parse_filters(request.query.text("filters"))?;
    overlay_twins::widen_event_filter(&api.mirror.last(), &filters, &mut request.query);
    let (now, version) = (unix_nanos(), request.version);
    let period = period(&request.query, now)?;
    let (since, until) = (*period.start(), *period.end());
    let wanted = move |event: &Event| period.contains(&event.nanos) && matches(event, &filters);

    let (past, cursor) = api.events.open(&wanted);
    let mut past: Vec<Value> = past.iter().map(Event::to_docker).collect();
    if since < now {
        let local = local::past(&api.dockerd, &request, since, until.min(now - 1)).await?;
        past.extend(local.into_iter().filter_map(|event| local_event(api, event)));
        past.sort_by_key(local::nanos);
    }

    let api = api.clone();
    let local = local::follow(api.dockerd.clone(), request, since.max(now))
        .filter(move |event| ready(local::nanos(event) <= until))
        .filter_map(move |event| ready(local_event(&api, event).map(Ok)));
    let rest = until
        .checked_sub(now)
        .map_or(Duration::ZERO, |rest| Duration::from_nanos(rest) + LAST_EVENTS);
    let live = stream::select(follow_swarm(cursor, wanted), local).take_until(sleep(rest));
    let lines = stream::iter(past)
        .map(Ok)
        .chain(live)
        .map(move |event| Ok(line(event?, version)));
    Ok(Response::stream("application/json", lines))
}

fn line(mut event: Value, version: Option<Version>) -> Bytes {
    if let Some(fields) = event.as_object_mut().filter(|_| version >= Some(Version::V1_52)) {
        fields.retain(|key, _| !["status", "id", "from"].contains(&key.as_str()));
    }
    format!("{event}\n").into()
}

/// One of dockerd's events as clients see it, unless it is hidden.
fn local_event(api: &Api, mut event: Value) -> Option<Value> {
    // dockerd may be in a swarm of its own.
    (event["scope"] != "swarm" && overlay_twins::rewrite_event(&api.mirror.last(), &mut event)).then_some(event)
}

fn follow_swarm(cursor: Cursor, wanted: impl Fn(&Event) -> bool) -> impl Stream<Item = io::Result<Value>> {
    stream::try_unfold((cursor, wanted), |(mut cursor, wanted)| async move {
        while let Some(event) = cursor.next().await {
            if wanted(&event) {
                return Ok(Some((event.to_docker(), (cursor, wanted))));
            }
        }
        Err(io::Error::other("the client reads its events too slowly"))
    })
}

/// Unlike lists, dockerd's events ignore unknown filters.
fn parse_filters(text: &str) -> Result<Filters> {
    let given: serde_json::Map<String, Value> = serde_json::from_str(text).unwrap_or_default();
    Filters::parse(text, &given.keys().map(String::as_str).collect::<Vec<_>>())
}

/// In nanoseconds since 1970.
fn period(query: &Query, now: u64) -> Result<RangeInclusive<u64>> {
    let read = |key| {
        query
            .get(key)
            .filter(|text| !text.is_empty())
            .map(time::parse)
            .transpose()
    };
    match (read("since")?, read("until")?) {
        (Some(since), Some(until)) if since > until => {
            let (since, until) = (query.text("since"), query.text("until"));
            Err(Error::invalid(format!(
                "`since` time ({since}) cannot be after `until` time ({until})"
            )))
        }
        (None, None) => Ok(now..=u64::MAX),
        (since, until) => Ok(since.unwrap_or(0)..=until.unwrap_or(u64::MAX)),
    }
}

fn matches(event: &Event, filters: &Filters) -> bool {
    let name = event.attributes.get("name").map_or("", String::as_str);
    let image = event.attributes.get("image").filter(|_| event.kind == "container");
    // `health_status` stands for all its values, and a repository for all its tags.
    let names = |text: &str, wanted: &str| {
        text.strip_prefix(wanted)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '@']))
    };
    filters.exact("scope", event.scope)
        && filters.exact("type", event.kind)
        && filters.any("event", |wanted| names(event.action, wanted))
        && filters.labels("label", &event.attributes)
        && filters.any("image", |wanted| image.is_some_and(|image| names(image, wanted)))
        && ACTORS
            .iter()
            .all(|key| filters.prefix(key, &event.id) || filters.prefix(key, name))
}
