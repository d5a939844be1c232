//! Reads the options of Docker's log drivers, for the start of a container.
//!
//! The engine's defaults decide whether netd-run must bound the log's size itself. A container's own options
//! select its *attributes*: the labels and variables that `docker logs --details` shows with each line.

use std::collections::BTreeMap;

use regex_lite::Regex;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::{
    engine::{Engine, OWNER_LABEL},
    runtime::EngineInfo,
};
use crate::docker::DockerError;

impl Engine {
    /// Fills `info.json_file_options` with the engine's `log-opts`, once.
    ///
    /// Docker shows them only in a container's description, so this creates a container without starting it.
    pub(super) async fn learn_log_options(&self, info: &EngineInfo, image: &str) -> Result<(), DockerError> {
        let learn = || async {
            let claim = self.claim_new("log-options");
            let config = json!({
                "Image": image,
                "Cmd": ["none"],
                "Labels": {OWNER_LABEL: self.shared.owner},
                "NetworkDisabled": true,
                "HostConfig": {"LogConfig": {"Type": "json-file"}},
            });
            let path = format!("/containers/create?name={}", claim.name);
            self.docker.post::<IgnoredAny>(&path, &config).await?;

            let inspected: Value = self.docker.get(&format!("/containers/{}/json", claim.name)).await?;
            Ok::<_, DockerError>(inspected["HostConfig"]["LogConfig"]["Config"].clone())
        };
        info.json_file_options.get_or_try_init(learn).await.map(drop)
    }
}

/// Returns the labels and variables that the options `labels`, `env`, `labels-regex` and `env-regex` select.
/// `inspected` is Docker's description of the container.
pub(super) fn attributes(inspected: &Value) -> BTreeMap<String, String> {
    let config = &inspected["Config"];
    let options = &inspected["HostConfig"]["LogConfig"]["Config"];
    let labels = config["Labels"].as_object().into_iter().flatten();
    let labels = labels.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)));
    let env = config["Env"].as_array().into_iter().flatten();
    let env = env.filter_map(|entry| entry.as_str()?.split_once('='));

    let mut attributes = BTreeMap::new();
    for (option, pairs) in [("labels", Vec::from_iter(labels)), ("env", Vec::from_iter(env))] {
        let names = options[option].as_str().unwrap_or_default();
        let pattern = options[format!("{option}-regex")]
            .as_str()
            .filter(|text| !text.is_empty());
        let pattern = pattern.and_then(|text| Regex::new(text).ok());

        for (name, value) in pairs {
            if names.split(',').any(|listed| listed == name)
                || pattern.as_ref().is_some_and(|pattern| pattern.is_match(name))
            {
                attributes.insert(name.to_owned(), value.to_owned());
            }
        }
    }
    attributes
}
