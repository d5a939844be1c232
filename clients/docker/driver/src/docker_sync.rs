//! Reads from Docker's API what no call tells the driver: names of containers, and removals that it has missed.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use kernel::socket_activation::SocketActivation;
use model::{ApiError, Code, row::Aliases};
use netd_client::Client;
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    driver::{Driver, describe},
    store::{Endpoint, Stage, endpoint_id},
};

/// Docker answers about a container only once it has started. One that hangs must not delay the others for long.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Network {
    /// By container id.
    containers: BTreeMap<String, Member>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Member {
    name: String,
    #[serde(rename = "EndpointID")]
    endpoint: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    network_settings: NetworkSettings,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    networks: BTreeMap<String, Attachment>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Attachment {
    #[serde(rename = "EndpointID")]
    endpoint: String,
    aliases: Option<Vec<String>>,
    /// Newer engines list the short id and the host name only here.
    #[serde(rename = "DNSNames")]
    dns_names: Option<Vec<String>>,
}

pub(crate) async fn run(driver: &Driver, socket: PathBuf) {
    let activation = SocketActivation::new(&socket, "dockerd");
    let docker = Client::new(socket).with_timeout(TIMEOUT);
    // A request would start a stopped dockerd through docker.socket.
    let unless_stopped = async || match activation.is_asleep() {
        true => BTreeSet::new(),
        false => pass(driver, &docker).await,
    };
    driver.repeat(&driver.sync_docker, unless_stopped).await;
}

async fn pass(driver: &Driver, docker: &Client) -> BTreeSet<String> {
    // Docker stores an endpoint before `Join`. So its answers, which are newer than this copy, list all that exist.
    let mut by_network: BTreeMap<String, Vec<(String, Endpoint)>> = BTreeMap::new();
    for (id, e) in driver.store.read(|state| state.endpoints.clone()) {
        if matches!(e.stage, Stage::Joining | Stage::Joined) {
            by_network.entry(e.docker_network.clone()).or_default().push((id, e));
        }
    }
    let mut problems = Vec::new();
    for (network, endpoints) in by_network {
        match get::<Network>(docker, &format!("/networks/{network}")).await {
            Ok(network) => {
                for (id, endpoint) in endpoints {
                    problems.extend(sync(driver, docker, network.as_ref(), &id, &endpoint).await.err());
                }
            }
            Err(e) => problems.push(e),
        }
    }
    problems.iter().map(describe).collect()
}

async fn sync(
    driver: &Driver,
    docker: &Client,
    network: Option<&Network>,
    id: &str,
    endpoint: &Endpoint,
) -> Result<(), ApiError> {
    let mut members = network.into_iter().flat_map(|network| &network.containers);
    match members.find(|(_, member)| endpoint_id(&member.endpoint) == id) {
        None if network.is_none() && endpoint.container.is_none() => {
            let message = format!(
                "Docker on {} does not know the network of endpoint {id}",
                docker.target()
            );
            return Err(ApiError::new(
                Code::NotFound,
                message,
                "name the right engine with --docker-socket",
            ));
        }
        None => driver.store.update(id, |e| e.stage = Stage::Deleted)?,
        Some((container, member))
            if endpoint.stage == Stage::Joined && endpoint.container.as_ref() != Some(&member.name) =>
        {
            let container = get(docker, &format!("/containers/{container}/json")).await?;
            if let Some(aliases) = container.and_then(|container| aliases(container, member)) {
                driver
                    .store
                    .update(id, |e| (e.container, e.aliases) = (Some(member.name.clone()), aliases))?;
            }
        }
        Some(_) => return Ok(()),
    }
    driver.sync_netd.notify_one();
    Ok(())
}

fn aliases(container: Container, member: &Member) -> Option<Aliases> {
    let mut attachments = container.network_settings.networks.into_values();
    let attachment = attachments.find(|a| a.endpoint == member.endpoint)?;
    let further = attachment.aliases.iter().chain(&attachment.dns_names).flatten();
    let mut aliases = Aliases::default();
    for name in [&member.name].into_iter().chain(further) {
        if let Err(e) = aliases.add(name) {
            tracing::warn!("other nodes cannot resolve a name of container {}: {e}", member.name);
        }
    }
    Some(aliases)
}

/// netd's client speaks plain HTTP and JSON, which is all that this needs. Only its errors would name the wrong daemon.
async fn get<T: DeserializeOwned>(docker: &Client, path: &str) -> Result<Option<T>, ApiError> {
    match docker.get(path).await {
        Ok(answer) => Ok(Some(answer)),
        Err(e) if e.code == Code::NotFound => Ok(None),
        Err(e) => {
            let what = if e.code == Code::Unreachable {
                "no"
            } else {
                "an unusable"
            };
            let message = format!("Docker on {} gave {what} answer to GET {path}", docker.target());
            Err(ApiError::new(e.code, message, "systemctl status docker"))
        }
    }
}
