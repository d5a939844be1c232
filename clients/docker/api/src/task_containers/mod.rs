//! Adds to dockerd's answers about a task's container what only netd knows: its health and its ports.

mod health;
mod ports;

use std::collections::{BTreeMap, BTreeSet};

use netd_swarm::{Filters, Result};
use serde_json::{Map, Value, json};

pub(crate) use health::record_health_events;

use crate::{
    api::Api,
    http::{Request, escape},
    task_label::{is_task, running_task},
};

/// The filters that dockerd cannot apply to tasks.
const OWN_FILTERS: [&str; 4] = ["health", "is-task", "publish", "expose"];

/// Completes the response of `GET /containers/ID/json`.
pub(crate) fn complete_inspected(api: &Api, container: &mut Value) {
    if let Some(health) = api
        .health
        .for_container(&container["Name"], &container["Config"]["Labels"])
    {
        health::add_to_inspection(container, &health);
    }
    if let Some(task) = running_task(container) {
        let task_ports = ports::of_task(&api.mirror.last(), task, &container["Config"]["ExposedPorts"]);
        ports::add_to_inspection(container, &task_ports);
    }
}

/// Completes the items of `GET /containers/json`.
pub(crate) async fn complete_listed(api: &Api, containers: &mut [Value]) {
    // A list lacks the ports that an image exposes, so one container of each image is inspected.
    let mut exposed_by_image = BTreeMap::new();
    for container in containers {
        if let Some(health) = api.health.for_container(&container["Names"][0], &container["Labels"]) {
            health::add_to_list_item(container, &health);
        }
        let Some(task) = running_task(container) else {
            continue;
        };

        let image = container["ImageID"].to_string();
        if !exposed_by_image.contains_key(&image)
            && let Ok(mut inspected) = inspect(api, container["Id"].as_str().unwrap_or_default()).await
        {
            exposed_by_image.insert(image.clone(), inspected["Config"]["ExposedPorts"].take());
        }
        let task_ports = ports::of_task(
            &api.mirror.last(),
            task,
            exposed_by_image.get(&image).unwrap_or(&Value::Null),
        );
        container["Ports"] = ports::render_for_list(&task_ports);
    }
}

async fn inspect(api: &Api, name: &str) -> Result<Value> {
    api.dockerd.get(&format!("/containers/{}/json", escape(name))).await
}

/// One of [`OWN_FILTERS`], which this program applies to tasks. For other containers, dockerd's verdict counts.
pub(crate) struct OwnFilter {
    key: &'static str,
    values: Vec<String>,
    /// The ids of the containers that pass the filter in dockerd.
    passing: BTreeSet<String>,
}

impl OwnFilter {
    /// Removes these filters from the request for a list, and asks dockerd for its verdict on each.
    pub(crate) async fn take(api: &Api, request: &mut Request) -> Result<Vec<OwnFilter>> {
        let mut filters: Map<String, Value> = serde_json::from_str(request.query.text("filters")).unwrap_or_default();
        let mut taken = Vec::new();
        for key in OWN_FILTERS {
            let Some(wanted) = filters.remove(key) else {
                continue;
            };
            let values = Filters::parse(&json!({key: wanted}).to_string(), &[key])?
                .values(key)
                .to_vec();
            let passing = ids_passing_in_dockerd(api, key, &values).await?;
            taken.push(OwnFilter { key, values, passing });
            request.query.set("filters", json!(filters));
        }
        Ok(taken)
    }

    /// Whether an item of a list passes. It must have been through [`complete_listed`].
    pub(crate) fn passes(&self, api: &Api, container: &Value) -> bool {
        if self.values.is_empty() {
            return true;
        }

        let passes_in_dockerd = self.passing.contains(&container["Id"].to_string());
        let mut values = self.values.iter();
        match self.key {
            "health" => match api.health.for_container(&container["Names"][0], &container["Labels"]) {
                Some(health) => values.any(|wanted| wanted == health::status(&container["State"], &health)),
                None => passes_in_dockerd,
            },
            "is-task" if is_task(container) => values.any(|wanted| wanted == "true" || wanted == "1"),
            "is-task" => passes_in_dockerd,
            key if running_task(container).is_some() => {
                values.any(|wanted| ports::matches_filter(container, key, wanted))
            }
            _ => passes_in_dockerd,
        }
    }
}

async fn ids_passing_in_dockerd(api: &Api, key: &str, values: &[String]) -> Result<BTreeSet<String>> {
    let filter = json!({key: Map::from_iter(values.iter().map(|value| (value.clone(), true.into())))});
    let path = format!("/containers/json?all=1&filters={}", escape(&filter.to_string()));
    let listed = api.dockerd.get(&path).await?;
    let containers = listed.as_array().into_iter().flatten();
    Ok(containers.map(|container| container["Id"].to_string()).collect())
}
