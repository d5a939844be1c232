//! Keeps `docker volume prune` from deleting a volume that netd-run has yet to protect.
//!
//! netd-run leaves a mark beside the directory of such a volume, and protects the volume as soon as no container has it.

use std::path::Path;

use netd_swarm::Error;
use serde_json::json;

use crate::{
    api::Api,
    http::{Answer, Request, escape},
};

/// netd-run's name for the mark.
const MARK: &str = "netd-keep";

pub(crate) async fn prune(api: &Api, request: Request) -> Answer {
    let filters = escape(&json!({"dangling": ["true"], "driver": ["local"]}).to_string());
    let unused = api.dockerd.get(&format!("/volumes?filters={filters}")).await?;
    for volume in unused["Volumes"].as_array().into_iter().flatten() {
        let text = |key: &str| volume[key].as_str().unwrap_or_default();
        let has_options = volume["Options"].as_object().is_some_and(|options| !options.is_empty());
        if !has_options && Path::new(text("Mountpoint")).with_file_name(MARK).exists() {
            let name = text("Name");
            return Err(Error::new(
                409,
                format!(
                    "the volume {name} has a service's data, and netd-run has yet to protect it from a prune; try: systemctl restart netd-run"
                ),
            ));
        }
    }
    api.dockerd.forward(request).await
}
