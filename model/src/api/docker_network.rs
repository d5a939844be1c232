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

    /// The body to send. `config` is Docker's description of [`DockerNetwork::config_from`].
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
