//! Networks that each node's Docker creates for itself, such as those of the driver macvlan.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::spec::DriverOptions;

/// The part of a network that each node's Docker has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DockerNetwork {
    /// `meta.id` of netd's network. Docker's network has it in the label `netd.twin`. Empty for Docker's own `bridge`.
    pub id: String,
    /// Body (JSON) of Docker's `POST /networks/create`, without that label.
    pub request: String,
    /// Driver options of the container.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub options: DriverOptions,
}

impl DockerNetwork {
    pub const LABEL: &str = "netd.twin";
    /// A probe can have no label, so its name is this and the id.
    const PROBE: &str = "netd-probe-";

    /// The `id` for which a network was made. `local` is Docker's description of a twin or a probe.
    pub fn owner(local: &Value) -> Option<&str> {
        let of_probe = || DockerNetwork::probed_by(local["Name"].as_str()?);
        local["Labels"][DockerNetwork::LABEL].as_str().or_else(of_probe)
    }

    /// The `id` in the name of a probe.
    pub fn probed_by(name: &str) -> Option<&str> {
        name.strip_prefix(DockerNetwork::PROBE).filter(|id| id.len() == 25)
    }

    /// The network `bridge`, which every engine has.
    pub fn default_bridge(options: DriverOptions) -> DockerNetwork {
        DockerNetwork {
            id: String::new(),
            request: json!({"Name": "bridge"}).to_string(),
            options,
        }
    }

    fn parsed(&self) -> Value {
        Value::Object(serde_json::from_str(&self.request).unwrap_or_default())
    }

    /// Its name in Docker.
    pub fn name(&self) -> String {
        self.parsed()["Name"].as_str().unwrap_or_default().to_owned()
    }

    /// The node's own network that holds the configuration.
    pub fn config_from(&self) -> Option<String> {
        let name = self.parsed()["ConfigFrom"]["Network"].as_str()?.to_owned();
        (!name.is_empty()).then_some(name)
    }

    /// The name and the body of a short-lived network that reveals the subnets of `config`, unless that lists them.
    ///
    /// Engine 29 lists only allocated subnets, and a configuration network allocates none.
    pub fn probe(&self, config: &Value) -> Option<(String, Value)> {
        let name = format!("{}{}", DockerNetwork::PROBE, self.id);
        let request = self.parsed();
        let body = json!({
            "Name": name,
            "Driver": request["Driver"],
            "Internal": request["Internal"],
            "ConfigFrom": request["ConfigFrom"],
            "CheckDuplicate": true,
        });
        config["IPAM"]["Config"][0].is_null().then_some((name, body))
    }

    /// The body to send. `config` is Docker's description of [`DockerNetwork::config_from`], or of its probe.
    pub fn body(&self, config: Option<&Value>) -> Value {
        let mut body = self.parsed();
        // Docker takes no label together with `ConfigFrom`.
        body["ConfigFrom"] = Value::Null;
        if let Some(config) = config {
            for key in ["IPAM", "Options", "EnableIPv4", "EnableIPv6"] {
                body[key] = config[key].clone();
            }
        }
        body["Labels"] = json!({DockerNetwork::LABEL: self.id});
        // Docker 20.10 would create a second network of this name.
        body["CheckDuplicate"] = true.into();
        body
    }
}
