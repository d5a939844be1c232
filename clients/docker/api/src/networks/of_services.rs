//! Networks of the local dockerd in the specification of a service.

use netd_swarm::{
    Error, Result,
    json::{field, field_mut},
    network,
};
use serde_json::Value;

use super::lookup;
use crate::{api::Api, overlay_twins};

/// Replaces dockerd's ids of `host` and `bridge`, which tools take from the list of networks. Refuses its other
/// networks.
pub(crate) async fn resolve_local(api: &Api, service: &mut Value) -> Result<()> {
    let cluster = api.mirror.last();
    for path in [&["TaskTemplate", "Networks"][..], &["Networks"]] {
        let Some(Value::Array(attachments)) = field_mut(service, path) else {
            continue;
        };
        for attachment in attachments {
            let term = field(attachment, "Target").as_str().unwrap_or_default();
            if network::find(cluster.networks.values(), term).is_ok() {
                continue;
            }
            let local = lookup::local(api, term).await;
            let local = local
                .filter(|local| !overlay_twins::is_hidden(&cluster, local))
                .unwrap_or_default();
            match (local["Name"].as_str(), field_mut(attachment, &["Target"])) {
                (Some(name @ ("host" | "bridge")), Some(target)) => *target = name.into(),
                (Some(name), _) => return Err(not_for_services(name)),
                (None, _) => {}
            }
        }
    }
    Ok(())
}

fn not_for_services(name: &str) -> Error {
    let text = format!(
        "The network {name} cannot be used with services. Only networks scoped to the swarm can be used, \
         such as those created with the overlay driver."
    );
    Error::new(403, text)
}
