//! Lists, creates and removes networks through netd's socket.

use model::api::{ChangeAnswer, NetworkInfo, NetworkView, ServiceInfo};
use netd_client::Client;
use serde_json::Value;

use super::{
    annotation::DEFAULT,
    request::{Creation, from_docker, name_conflict},
    target::is_ingress,
};
use crate::{Error, Result, removal};

/// How long a removal waits for the tasks of removed services. `docker stack rm` expects a quick answer, and
/// slower tasks keep the network until they end.
const REMOVAL_GRACE_MS: u64 = 1000;

#[derive(Debug, Clone)]
pub struct Created {
    pub id: String,
    pub warnings: Vec<String>,
}

pub async fn list(netd: &Client) -> Result<Vec<NetworkInfo>> {
    Ok(netd.get("/v1/networks").await?)
}

/// Creates a network from the body of `POST /networks/create`.
pub async fn create(netd: &Client, body: &Value) -> Result<Created> {
    let Creation { name, spec, warnings } = from_docker(body)?;
    let path = format!("/v1/networks/{name}");
    match netd.put::<ChangeAnswer>(&path, &spec).await {
        Err(e) if e.reason == "exists" && name.as_str() == DEFAULT => {
            return Err(Error::already_exists("ingress network is already present"));
        }
        Err(e) if e.reason == "exists" => return Err(name_conflict(name.as_str())),
        answer => answer?,
    };

    let id = netd.get::<NetworkInfo>(&path).await?.meta.id;
    Ok(Created { id, warnings })
}

/// Removes a network. If a service uses it, the error names that service's id, as Swarm's does.
pub async fn remove(netd: &Client, info: &NetworkInfo) -> Result<()> {
    let path = format!("/v1/networks/{}", info.name);
    let query = format!("?grace_ms={REMOVAL_GRACE_MS}");
    let Err(refusal) = removal::delete(netd, "network", &info.meta.id, &path, &query).await else {
        return Ok(());
    };

    if refusal.reason == "in_use"
        && let Some(service) = first_service_on_network(netd, &path).await
    {
        let text = match is_ingress(info) {
            true => format!(
                "ingress network cannot be removed because service {} depends on it; \
                 remove {}, or give it another network",
                service.meta.id, service.name
            ),
            false => format!("network {} is in use by service {}", info.meta.id, service.meta.id),
        };
        return Err(Error {
            cause: Some(Box::new(refusal)),
            ..Error::failed_precondition(text)
        });
    }
    Err(refusal.into())
}

async fn first_service_on_network(netd: &Client, path: &str) -> Option<ServiceInfo> {
    let view: NetworkView = netd.get(path).await.ok()?;
    let path = format!("/v1/services/{}", view.services.first()?);
    netd.get(&path).await.ok()
}
