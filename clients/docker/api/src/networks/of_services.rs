//! Handles references to the local dockerd's networks in the body of a service's creation or update.

use netd_swarm::{
    Error, Result,
    json::{field, field_mut},
    network,
};
use serde_json::Value;

use super::lookup;
use crate::{api::Api, mirror::Kind, overlay_twins};

/// Replaces dockerd's ids of `host` and `bridge` with these names, and refuses dockerd's other networks.
///
/// Tools take such ids from the list of networks, but they mean nothing on other nodes. Afterwards the mirror has
/// each overlay that the service names.
pub(crate) async fn resolve_local(api: &Api, service: &mut Value) -> Result<()> {
    let mut cluster = api.mirror.last();
    if !cluster.networks.values().any(network::is_ingress) {
        // An earlier request may just have created it again.
        cluster = api.mirror.sync(&[Kind::Networks]).await;
    }

    // Clients before API 1.25 use the second place.
    for path in [&["TaskTemplate", "Networks"][..], &["Networks"]] {
        let Some(Value::Array(attachments)) = field_mut(service, path) else {
            continue;
        };
        for attachment in attachments {
            let reference = field(attachment, "Target").as_str().unwrap_or_default();
            if network::find(cluster.networks.values(), reference).is_ok() {
                continue;
            }
            // Another client may just have created the network.
            cluster = api.mirror.sync(&[Kind::Networks]).await;
            if network::find(cluster.networks.values(), reference).is_ok() {
                continue;
            }

            let local = lookup::inspect_local(api, reference).await;
            let local = local
                .filter(|local| !overlay_twins::is_hidden(&cluster, local))
                .unwrap_or_default();
            match (local["Name"].as_str(), field_mut(attachment, &["Target"])) {
                (Some(name @ ("host" | "bridge")), Some(target)) => *target = name.into(),
                (Some(name), _) => return Err(not_for_services(name)),
                // The translation of the service reports an unknown network.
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
