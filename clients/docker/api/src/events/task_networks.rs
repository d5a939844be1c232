//! The events `connect` and `disconnect` of tasks' containers. dockerd has none, since netd attaches them.

use std::{collections::BTreeMap, pin::pin};

use futures_util::StreamExt;
use netd_swarm::network;
use netd_util::clock::unix_nanos;
use serde_json::json;

use super::local;
use crate::{
    api::Api,
    event_log::Event,
    http::{Request, escape},
    mirror::{Cluster, Kind},
    networks::endpoints,
    overlay_twins,
    task_label::TASK_LABEL,
};

/// Ids of networks by name.
type Overlays = BTreeMap<String, String>;

/// Derives them from dockerd's events `start` and `die`.
pub(crate) async fn record_task_networks(api: Api) {
    let filters = json!({"type": ["container"], "event": ["start", "die"], "label": [TASK_LABEL]});
    let request = Request::new("GET", &format!("/events?filters={}", escape(&filters.to_string())));
    let mut events = pin!(local::follow(api.dockerd.clone(), request, unix_nanos()));
    // An endpoint may be gone before the event `die` arrives.
    let mut connected: BTreeMap<String, Overlays> = BTreeMap::new();
    while let Some(event) = events.next().await {
        let container = event["Actor"]["ID"].as_str().unwrap_or_default();
        let task = event["Actor"]["Attributes"][TASK_LABEL].as_str().unwrap_or_default();
        let (action, overlays) = if event["Action"] == "start" {
            let overlays = overlays_of(&*api.mirror.sync(&[Kind::Networks, Kind::Endpoints]).await, task);
            connected.insert(container.to_owned(), overlays.clone());
            ("connect", overlays)
        } else {
            let known = connected.remove(container);
            (
                "disconnect",
                known.unwrap_or_else(|| overlays_of(&api.mirror.last(), task)),
            )
        };
        for (name, id) in overlays {
            let attributes = [("container", container), ("name", &name), ("type", "overlay")];
            api.events.append(Event {
                scope: "local",
                kind: "network",
                action,
                id,
                attributes: attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
                nanos: unix_nanos(),
            });
        }
    }
}

/// dockerd itself reports the host's network, and those with a local driver.
fn overlays_of(cluster: &Cluster, task: &str) -> Overlays {
    let service = task
        .rsplit_once('.')
        .and_then(|(service, _)| cluster.services.get(service));
    if service.is_some_and(|info| info.service.spec.run().host_network) {
        return Overlays::new();
    }
    let overlay = |(name, _): (String, _)| {
        let info = overlay_twins::overlay_named(cluster, &name)?;
        network::docker_network(info)
            .is_none()
            .then(|| (name, network::id(info)))
    };
    endpoints::of_task(cluster, task)
        .into_iter()
        .filter_map(overlay)
        .collect()
}
