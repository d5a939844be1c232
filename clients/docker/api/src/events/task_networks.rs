//! Generates the network events `connect` and `disconnect` for the containers of tasks.
//!
//! dockerd reports none, because netd attaches these containers to their overlays without it.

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

/// Follows dockerd's events `start` and `die` forever, and appends the matching network events to the event log.
pub(crate) async fn record_task_networks(api: Api) {
    let filters = json!({"type": ["container"], "event": ["start", "die"], "label": [TASK_LABEL]});
    let request = Request::new("GET", &format!("/events?filters={}", escape(&filters.to_string())));
    let mut events = pin!(local::follow(api.dockerd.clone(), request, unix_nanos()));

    // Each container's overlays are remembered, because its endpoints may be gone before the event `die` arrives.
    let mut connected: BTreeMap<String, Overlays> = BTreeMap::new();
    while let Some(event) = events.next().await {
        let container = event["Actor"]["ID"].as_str().unwrap_or_default();
        let task = event["Actor"]["Attributes"][TASK_LABEL].as_str().unwrap_or_default();
        if event["Action"] == "start" {
            let cluster = api.mirror.sync(&[Kind::Networks, Kind::Endpoints]).await;
            let overlays = overlays_of(&cluster, task);
            connected.insert(container.to_owned(), overlays.clone());
            append_events(&api, "connect", container, overlays);
        } else {
            let overlays = connected
                .remove(container)
                .unwrap_or_else(|| overlays_of(&api.mirror.last(), task));
            append_events(&api, "disconnect", container, overlays);
        }
    }
}

fn append_events(api: &Api, action: &'static str, container: &str, overlays: Overlays) {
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

/// Returns a task's overlays. Leaves out the host's network and those with a local driver, which dockerd reports.
fn overlays_of(cluster: &Cluster, task: &str) -> Overlays {
    let service = task
        .rsplit_once('.')
        .and_then(|(service, _)| cluster.services.get(service));
    if service.is_some_and(|info| info.service.spec.run().host_network) {
        return Overlays::new();
    }

    let mut overlays = Overlays::new();
    for (name, _) in endpoints::of_task(cluster, task) {
        if let Some(info) = overlay_twins::overlay_named(cluster, &name)
            && network::docker_network(info).is_none()
        {
            overlays.insert(name, network::id(info));
        }
    }
    overlays
}
