//! The networks that a service is about to join.

use model::{PublishMode, ServiceSpec, api::NetworkInfo};
use netd_client::Client;
use serde_json::json;

use crate::{Error, Result, network};

/// Returns the warnings about them. `docker stack deploy` shows only the warnings of services.
pub(super) async fn prepare(netd: &Client, spec: &ServiceSpec, all: &[NetworkInfo]) -> Result<Vec<String>> {
    let is_used = |info: &&NetworkInfo| match spec.networks.is_empty() {
        true => network::is_ingress(info),
        false => spec.networks.contains(&info.name),
    };
    let used: Vec<&NetworkInfo> = all.iter().filter(is_used).collect();
    if spec.networks.is_empty() && used.is_empty() {
        return restore_ingress(netd, spec).await.map(|warning| vec![warning]);
    }
    if !used.iter().any(|info| network::has_encrypted_option(&info.annotations)) {
        return Ok(Vec::new());
    }
    let encryption = netd.get("/v1/encryption").await.ok();
    let warning = |info: &NetworkInfo| network::unmet_protection(&info.name, &info.annotations, encryption.as_ref());
    Ok(used.into_iter().filter_map(warning).collect())
}

/// Swarm runs a service without any network, whereas each task of netd has one.
async fn restore_ingress(netd: &Client, spec: &ServiceSpec) -> Result<String> {
    if model::spec::PortList::of(spec)
        .places()
        .any(|port| port.mode == PublishMode::Ingress)
    {
        return Err(Error::failed_precondition(
            "service needs ingress network, but no ingress network is present",
        ));
    }
    match network::create(netd, &json!({"Name": "ingress", "Ingress": true})).await {
        Err(e) if e.status != 409 => Err(e),
        _ => Ok("the network ingress was created again, since services without a network are on it".to_owned()),
    }
}
