//! Prepares the networks of a service that is about to be created or updated.

use model::{PublishMode, ServiceSpec, api::NetworkInfo};
use netd_client::Client;
use serde_json::json;

use crate::{Error, Result, network};

/// Creates the ingress network again if the service needs it, and returns warnings about the service's networks.
///
/// The warnings are given here because `docker stack deploy` shows only those of services.
pub(super) async fn prepare(netd: &Client, spec: &ServiceSpec, networks: &[NetworkInfo]) -> Result<Vec<String>> {
    let used: Vec<&NetworkInfo> = networks.iter().filter(|info| uses_network(spec, info)).collect();
    if spec.networks.is_empty() && used.is_empty() {
        return Ok(vec![restore_ingress(netd, spec).await?]);
    }

    if !used.iter().any(|info| network::has_encrypted_option(&info.annotations)) {
        return Ok(Vec::new());
    }
    let encryption = netd.get("/v1/encryption").await.ok();
    Ok(used
        .into_iter()
        .filter_map(|info| network::unmet_protection(&info.name, &info.annotations, encryption.as_ref()))
        .collect())
}

fn uses_network(spec: &ServiceSpec, info: &NetworkInfo) -> bool {
    if spec.networks.is_empty() {
        network::is_ingress(info)
    } else {
        spec.networks.contains(&info.name)
    }
}

/// Creates the ingress network after a user has removed it, and returns a warning that says so.
///
/// Swarm can run a service without any network, whereas each task of netd needs one. A service with ingress ports is
/// refused instead, as in Swarm.
async fn restore_ingress(netd: &Client, spec: &ServiceSpec) -> Result<String> {
    if model::spec::PortList::of(spec)
        .places()
        .any(|port| port.mode == PublishMode::Ingress)
    {
        return Err(Error::failed_precondition(
            "service needs ingress network, but no ingress network is present",
        ));
    }

    // A conflict means that another request has just created the network.
    match network::create(netd, &json!({"Name": "ingress", "Ingress": true})).await {
        Err(e) if e.status != 409 => Err(e),
        _ => Ok("the network ingress was created again, since services without a network are on it".to_owned()),
    }
}
