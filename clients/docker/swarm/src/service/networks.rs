//! Prepares the networks of a service that is about to be created or updated.

use model::{PublishMode, ServiceSpec, api::NetworkInfo};
use netd_client::Client;
use serde_json::json;

use crate::{Error, Result, network};

/// Creates the ingress network again if the service needs it, and returns warnings about the service's networks.
///
/// The warnings are given here because `docker stack deploy` shows only those of services.
pub(super) async fn prepare(netd: &Client, spec: &ServiceSpec, networks: &[NetworkInfo]) -> Result<Vec<String>> {
    if spec.networks.is_empty() && !networks.iter().any(network::is_ingress) {
        return Ok(vec![restore_ingress(netd, spec).await?]);
    }
    Ok(network_warnings(netd, spec, networks).await)
}

/// Warns of what the service's networks promise in Swarm, and do not give it here.
pub async fn network_warnings(netd: &Client, spec: &ServiceSpec, networks: &[NetworkInfo]) -> Vec<String> {
    let used = Vec::from_iter(networks.iter().filter(|info| uses_network(spec, info)));
    let mut warnings = Vec::new();
    if used.iter().any(|info| network::has_encrypted_option(&info.annotations)) {
        let encryption = netd.get("/v1/encryption").await.ok();
        let unmet = |info: &&NetworkInfo| network::unmet_protection(&info.name, &info.annotations, encryption.as_ref());
        warnings.extend(used.iter().filter_map(unmet));
    }
    let known = networks
        .iter()
        .map(|info| (&info.name, &info.network, &info.annotations));
    warnings.extend(super::lost_udp_replies(spec, known));
    warnings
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
