//! The background loop that updates the driver's records from Docker's API.
//!
//! It learns what dockerd's calls to the driver do not tell: the names of containers, which become DNS aliases, and
//! the removals that the driver has missed. `netd_sync` then applies the records to netd.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kernel::socket_activation::SocketActivation;
use model::{ApiError, Code, row::Aliases};
use netd_docker_client::{Docker, DockerError};
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    driver::{Driver, describe_error},
    store::{Endpoint, Stage, endpoint_id},
};

/// Docker answers about a container only once it has started. One that hangs must not delay the others for long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `Join` waits for a container's name. At boot it waits in vain, because Docker's API is still closed.
const NAME_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Network {
    /// By container id. While a container starts, Docker 28 uses `ep-` and the endpoint's id instead.
    containers: BTreeMap<String, Member>,
}

#[derive(Clone, Deserialize)]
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
    #[serde(default)]
    host_config: HostConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    dns: Option<Vec<String>>,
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

pub(crate) async fn run(driver: &Driver) {
    let activation = SocketActivation::new(&driver.docker_socket, "dockerd");
    let docker = Docker::unversioned(&driver.docker_socket, REQUEST_TIMEOUT);
    // A request would start a stopped dockerd through docker.socket.
    let unless_stopped = async || {
        if activation.is_asleep() {
            BTreeSet::new()
        } else {
            sync_all(driver, &docker).await
        }
    };
    driver.repeat(&driver.sync_docker, unless_stopped).await;
}

/// Records the name of a joining endpoint's container, if Docker reports it within [`NAME_TIMEOUT`].
///
/// `Join` cannot leave this to the loop, which may be waiting for another container. After a failure, the loop tries
/// again and logs the problem.
pub(crate) async fn fetch_name(driver: &Driver, id: &str, endpoint: &Endpoint) {
    let docker = Docker::unversioned(&driver.docker_socket, NAME_TIMEOUT);
    let path = format!("/networks/{}", endpoint.docker_network);
    if let Ok(Some(network)) = get::<Network>(&docker, &path).await
        && let Some(member) = find_member(&network, id)
    {
        let _ = record_name(driver, id, member);
    }
}

/// Compares every joined endpoint with Docker, and returns a message for each problem.
async fn sync_all(driver: &Driver, docker: &Docker) -> BTreeSet<String> {
    // Docker stores an endpoint before it calls `Join`, and is asked after this copy is taken. So an endpoint that its
    // response lacks has really been removed.
    let mut by_network: BTreeMap<String, Vec<(String, Endpoint)>> = BTreeMap::new();
    for (id, endpoint) in driver.store.read(|state| state.endpoints.clone()) {
        if matches!(endpoint.stage, Stage::Joining | Stage::Joined) {
            by_network
                .entry(endpoint.docker_network.clone())
                .or_default()
                .push((id, endpoint));
        }
    }

    let mut problems = Vec::new();
    let mut to_inspect = Vec::new();
    for (network, endpoints) in by_network {
        let network = match get::<Network>(docker, &format!("/networks/{network}")).await {
            Ok(network) => network,
            Err(e) => {
                problems.push(e);
                continue;
            }
        };
        for (id, endpoint) in endpoints {
            match sync_membership(driver, docker, network.as_ref(), &id, &endpoint) {
                Ok(Some(member)) if needs_inspection(&endpoint, member) => to_inspect.push((id, member.clone())),
                Ok(_) => {}
                Err(e) => problems.push(e),
            }
        }
    }

    // These requests come last, because each waits for the end of its container's start.
    for (id, member) in to_inspect {
        problems.extend(inspect_container(driver, docker, &id, &member).await.err());
    }
    problems.iter().map(describe_error).collect()
}

/// Updates the record of one endpoint from its network's list of members, and returns its entry there.
///
/// `network` is `None` if Docker does not know the endpoint's network.
fn sync_membership<'n>(
    driver: &Driver,
    docker: &Docker,
    network: Option<&'n Network>,
    id: &str,
    endpoint: &Endpoint,
) -> Result<Option<&'n Member>, ApiError> {
    let Some(member) = network.and_then(|network| find_member(network, id)) else {
        // An engine that lacks the network, and has never confirmed the endpoint, may be the wrong one. Delete nothing.
        if network.is_none() && endpoint.container.is_none() {
            return Err(wrong_engine(docker, id));
        }
        driver.store.update(id, |record| record.stage = Stage::Deleted)?;
        driver.sync_netd.notify_one();
        return Ok(None);
    };

    record_name(driver, id, member)?;
    Ok(Some(member))
}

fn find_member<'n>(network: &'n Network, id: &str) -> Option<&'n Member> {
    network
        .containers
        .values()
        .find(|member| endpoint_id(&member.endpoint) == id)
}

/// Gives an endpoint without aliases its container's name, which the network lists even during the container's start.
fn record_name(driver: &Driver, id: &str, member: &Member) -> Result<(), ApiError> {
    let is_unnamed = driver
        .store
        .endpoint(id)
        .is_some_and(|endpoint| endpoint.aliases.names().is_empty());
    let mut aliases = Aliases::default();
    if is_unnamed && aliases.add(&member.name).is_ok() {
        driver.store.update(id, |record| record.aliases = aliases)?;
        driver.sync_netd.notify_one();
    }
    Ok(())
}

fn needs_inspection(endpoint: &Endpoint, member: &Member) -> bool {
    let is_new_or_renamed = endpoint.container.as_ref() != Some(&member.name);
    endpoint.stage == Stage::Joined && (is_new_or_renamed || endpoint.dns.is_none())
}

/// Records all names of the endpoint's container, and its DNS servers.
async fn inspect_container(driver: &Driver, docker: &Docker, id: &str, member: &Member) -> Result<(), ApiError> {
    // The network's list lacks the id of a container that is starting.
    let container: Option<Container> = get(docker, &format!("/containers/{}/json", member.name)).await?;
    let servers = container
        .iter()
        .flat_map(|container| &container.host_config.dns)
        .flatten();
    let dns = servers.filter_map(|server| server.parse().ok()).collect();

    // The container may have left, or been renamed, since the network was fetched. The next round sees that.
    if let Some(aliases) = container.and_then(|container| collect_aliases(container, member)) {
        driver.store.update(id, |record| {
            record.container = Some(member.name.clone());
            record.aliases = aliases;
            record.dns = Some(dns);
        })?;
    }
    driver.sync_netd.notify_one();
    Ok(())
}

fn wrong_engine(docker: &Docker, id: &str) -> ApiError {
    let socket = docker.socket().display();
    let message = format!("Docker on {socket} does not know the network of endpoint {id}");
    ApiError::new(Code::NotFound, message, "name the right engine with --docker-socket")
}

/// Returns the container's names on the network, or `None` if it no longer has the endpoint of `member`.
fn collect_aliases(container: Container, member: &Member) -> Option<Aliases> {
    let mut attachments = container.network_settings.networks.into_values();
    let attachment = attachments.find(|attachment| attachment.endpoint == member.endpoint)?;
    let further = attachment.aliases.iter().chain(&attachment.dns_names).flatten();

    let mut aliases = Aliases::default();
    for name in [&member.name].into_iter().chain(further) {
        if let Err(e) = aliases.add(name) {
            tracing::warn!("other nodes cannot resolve a name of container {}: {e}", member.name);
        }
    }
    Some(aliases)
}

/// Fetches an object from Docker, or `None` if it does not exist.
async fn get<T: DeserializeOwned>(docker: &Docker, path: &str) -> Result<Option<T>, ApiError> {
    let (code, what) = match docker.get_bytes(path, &[]).await {
        Ok(body) => match serde_json::from_slice(&body) {
            Ok(object) => return Ok(Some(object)),
            Err(_) => (Code::Internal, "an unusable"),
        },
        Err(DockerError::Refused { status: 404, .. }) => return Ok(None),
        Err(DockerError::Refused { .. }) => (Code::Internal, "an unusable"),
        Err(DockerError::Unreachable(_)) => (Code::Unreachable, "no"),
    };
    let message = format!(
        "Docker on {} gave {what} answer to GET {path}",
        docker.socket().display()
    );
    Err(ApiError::new(code, message, "systemctl status docker"))
}
