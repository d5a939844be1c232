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

pub(crate) fn complete_inspected(api: &Api, container: &mut Value) {
    if let Some(health) = api.health.of(&container["Name"], &container["Config"]["Labels"]) {
        health::show_inspected(container, &health);
    }
    if let Some(task) = running_task(container) {
        let all = ports::of_task(&api.mirror.last(), task, &container["Config"]["ExposedPorts"]);
        ports::show_inspected(container, &all);
    }
}

pub(crate) async fn complete_listed(api: &Api, containers: &mut [Value]) {
    // A list lacks the ports that an image exposes.
    let mut exposed = BTreeMap::new();
    for container in containers {
        if let Some(health) = api.health.of(&container["Names"][0], &container["Labels"]) {
            health::show_listed(container, &health);
        }
        let Some(task) = running_task(container) else {
            continue;
        };
        let image = container["ImageID"].to_string();
        if !exposed.contains_key(&image)
            && let Ok(mut inspected) = inspect(api, container["Id"].as_str().unwrap_or_default()).await
        {
            exposed.insert(image.clone(), inspected["Config"]["ExposedPorts"].take());
        }
        let all = ports::of_task(&api.mirror.last(), task, exposed.get(&image).unwrap_or(&Value::Null));
        container["Ports"] = ports::listed(&all);
    }
}

async fn inspect(api: &Api, name: &str) -> Result<Value> {
    api.dockerd.get(&format!("/containers/{}/json", escape(name))).await
}

/// One of [`OWN_FILTERS`], with the ids of the containers that pass it in dockerd's view.
pub(crate) struct OwnFilter {
    key: &'static str,
    values: Vec<String>,
    passing: BTreeSet<String>,
}

impl OwnFilter {
    /// Takes them out of a list's request.
    pub(crate) async fn take(api: &Api, request: &mut Request) -> Result<Vec<OwnFilter>> {
        let mut filters: Map<String, Value> = serde_json::from_str(request.query.text("filters")).unwrap_or_default();
        let mut taken = Vec::new();
        for key in OWN_FILTERS {
            let Some(text) = filters.remove(key).map(|wanted| json!({key: wanted}).to_string()) else {
                continue;
            };
            let values = Filters::parse(&text, &[key])?.values(key).to_vec();
            let text = json!({key: Map::from_iter(values.iter().map(|value| (value.clone(), true.into())))});
            let path = format!("/containers/json?all=1&filters={}", escape(&text.to_string()));
            let listed = api.dockerd.get(&path).await?;
            let ids = listed.as_array().into_iter().flatten().map(|c| c["Id"].to_string());
            let passing = ids.collect();
            taken.push(OwnFilter { key, values, passing });
            request.query.set("filters", json!(filters));
        }
        Ok(taken)
    }

    /// Takes a completed item of a list.
    pub(crate) fn passes(&self, api: &Api, container: &Value) -> bool {
        let for_dockerd = self.passing.contains(&container["Id"].to_string());
        let mut values = self.values.iter();
        match self.key {
            _ if self.values.is_empty() => true,
            "health" => match api.health.of(&container["Names"][0], &container["Labels"]) {
                Some(health) => values.any(|wanted| wanted == health::status(&container["State"], &health)),
                None => for_dockerd,
            },
            "is-task" if is_task(container) => values.any(|wanted| wanted == "true" || wanted == "1"),
            "is-task" => for_dockerd,
            key if running_task(container).is_some() => values.any(|wanted| ports::has(container, key, wanted)),
            _ => for_dockerd,
        }
    }
}
