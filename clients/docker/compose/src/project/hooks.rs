//! Converts Compose's `pre_start` steps: containers that run to completion before a service starts.
//!
//! Each step becomes a one-off job, which inherits the service's networks, user and variables. The leader gives it the
//! service's mounts and placement constraints.

use serde_json::{Value, json};

use super::container::escape_template;
use crate::error::{Result, refuse};
use crate::image;
use crate::namespace::{STACK_LABEL, service_name};
use crate::tree::{entries, items, omit_empty, text, text_or};

/// One step of `pre_start`.
pub struct Hook {
    /// The name of its job.
    name: String,
    /// The step's own image, or `None` if it runs the service's.
    image: Option<String>,
    definition: Value,
}

/// Reads the steps of the service named `key`.
pub(super) fn collect(stack: &str, key: &str, service: &Value) -> Result<Vec<Hook>> {
    let mut hooks = Vec::new();
    for (definition, number) in items(&service["pre_start"]).iter().zip(1..) {
        if definition["per_replica"] == true || text(&service["deploy"]["mode"]).starts_with("global") {
            refuse!(
                "pre_start runs once and on one node, so it fits neither per_replica nor a global service; \
                 move that step into the entry point"
            );
        }

        // Compose fills in the service's image.
        let image = definition["image"].as_str().filter(|image| service["image"] != *image);
        hooks.push(Hook {
            name: service_name(stack, &format!("{key}-pre-start-{number}")),
            image: image.map(image::normalize).transpose()?,
            definition: definition.clone(),
        });
    }
    Ok(hooks)
}

impl Hook {
    /// Returns the step's own image, or `None` if it runs the service's.
    pub fn image_mut(&mut self) -> Option<&mut String> {
        self.image.as_mut()
    }

    /// The body of the step's job, from the body of its service.
    pub fn job(&self, service: &Value) -> Value {
        let task = &service["TaskTemplate"];
        let networks = items(&task["Networks"]).iter();
        let labels = json!({
            STACK_LABEL: service["Labels"][STACK_LABEL],
            "netd.network": service["Labels"]["netd.network"],
            "netd.stop-when-cut-off": service["Labels"]["netd.stop-when-cut-off"],
            "netd.privileged": (self.definition["privileged"] == true).then_some("true"),
        });

        let mut placement = json!({});
        if self.image.is_none() && task["Placement"]["Platforms"].is_array() {
            placement["Platforms"] = task["Placement"]["Platforms"].clone();
        }

        json!({
            "Name": self.name,
            "Labels": omit_empty(labels),
            "Mode": {"ReplicatedJob": {}},
            "TaskTemplate": {
                "ContainerSpec": self.container_spec(&task["ContainerSpec"]),
                "Networks": Value::from_iter(networks.map(|network| json!({"Target": network["Target"]}))),
                "Placement": placement,
                "RestartPolicy": {"Condition": "none"},
            },
        })
    }

    /// Builds the job's `ContainerSpec` from the service's.
    fn container_spec(&self, parent: &Value) -> Value {
        let mut spec = json!({
            "Image": self.image.as_deref().unwrap_or(text(&parent["Image"])),
            "Args": self.definition["command"],
            "User": text_or(&self.definition["user"], text(&parent["User"])),
            "Dir": text_or(&self.definition["working_dir"], text(&parent["Dir"])),
            "Env": self.environment(&parent["Env"]),
            "Healthcheck": {"Test": ["NONE"]},
        });
        for field in ["Secrets", "Configs", "Hosts", "DNSConfig"] {
            spec[field] = parent[field].clone();
        }
        omit_empty(spec)
    }

    /// Lays the step's variables over the service's list of `NAME=VALUE`.
    fn environment(&self, inherited: &Value) -> Vec<Value> {
        let overrides = &self.definition["environment"];
        let mut environment = items(inherited).to_vec();
        environment.retain(|pair| {
            let name = text(pair).split('=').next().unwrap_or_default();
            overrides[name].is_null()
        });

        for (name, value) in entries(overrides) {
            if let Some(value) = value.as_str() {
                environment.push(format!("{name}={}", escape_template(value)).into());
            }
        }
        environment
    }
}

/// Labels the service with a checksum of its steps, so that a changed step changes the service.
pub(super) fn complete(service: &Value, body: &mut Value) {
    if !items(&service["pre_start"]).is_empty() {
        let checksum = crc32c::crc32c(service["pre_start"].to_string().as_bytes());
        body["Labels"][model::PRE_START_LABEL] = format!("{checksum:08x}").into();
    }
}
