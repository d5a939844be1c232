//! Implements the calls of Docker's network driver.
//!
//! A network in Docker only refers to one of netd, so creating and deleting it change nothing. An endpoint is first
//! only recorded; it is created in netd when its container joins.

use std::{path::PathBuf, sync::Arc, time::SystemTime};

use ipnet::{Ipv4Net, Ipv6Net};
use model::{
    ApiError, Name,
    api::{
        NodeView, ServiceView,
        worker_access::{NodeAccess, confined},
    },
    row::Aliases,
};
use netd_util::shell::Word;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    attach,
    driver::{Driver, describe_error, invalid, missing_record, with_retries},
    ipam::{self, ADDRESS_SPACE, CREATE_HINT},
    netd_sync,
    store::{Endpoint, Stage, endpoint_id},
};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CreateNetwork {
    options: Value,
    #[serde(rename = "IPv4Data")]
    pools: Option<Vec<Pool>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pool {
    address_space: String,
    gateway: Option<Ipv4Net>,
    #[serde(default)]
    aux_addresses: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CreateEndpoint {
    #[serde(rename = "NetworkID")]
    network: String,
    #[serde(rename = "EndpointID")]
    id: String,
    interface: Interface,
    options: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Interface {
    address: Ipv4Net,
    #[serde(rename = "AddressIPv6")]
    address_v6: String,
    mac_address: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Join {
    #[serde(rename = "EndpointID")]
    id: String,
    sandbox_key: PathBuf,
    #[serde(default)]
    options: Value,
}

#[derive(Deserialize)]
pub(crate) struct DeleteEndpoint {
    #[serde(rename = "EndpointID")]
    id: String,
}

/// Handles `CreateNetwork`, by refusing the settings that netd's network would not honour.
pub(crate) async fn create(driver: &Driver, request: CreateNetwork) -> Result<Value, ApiError> {
    let mut pools = request.pools.iter().flatten();
    let Some(pool) = pools.find(|pool| pool.address_space == ADDRESS_SPACE) else {
        return Err(invalid("the network needs IPv4 addresses from netd", CREATE_HINT));
    };
    if pool
        .aux_addresses
        .as_object()
        .is_some_and(|addresses| !addresses.is_empty())
    {
        return Err(invalid(
            "other nodes would not know this --aux-address",
            ipam::RESERVE_HINT,
        ));
    }

    let options = request.options["com.docker.network.generic"].as_object();
    if let Some(option) = options.and_then(|options| options.keys().next()) {
        return Err(invalid(
            format!("the driver has no option {option}"),
            "netctl network create --help",
        ));
    }

    if request.options["com.docker.network.internal"] == true {
        // The request does not name netd's network, so it is recognised by the pool's gateway.
        let networks = ipam::networks(driver).await?;
        let mut not_internal = networks.iter().filter(|view| !view.network.internal);
        if let Some(gateway) = pool.gateway
            && let Some(view) = not_internal.find(|view| view.network.subnet_of(gateway.addr()).is_some())
        {
            let message = format!("netd's network {} is not internal", view.name);
            return Err(invalid(message, "netctl network create other --internal"));
        }
    }
    Ok(json!({}))
}

/// Handles `CreateEndpoint`, by turning the IPAM driver's offer of the address into the record of an endpoint.
pub(crate) async fn create_endpoint(driver: &Driver, request: CreateEndpoint) -> Result<Value, ApiError> {
    let address = request.interface.address.addr();
    let v6 = request
        .interface
        .address_v6
        .parse::<Ipv6Net>()
        .ok()
        .map(|net| net.addr());
    let offer = ipam::take_offer(driver, address.into())?
        .filter(|offer| v6.is_none() || v6 == offer.reservation.v6)
        .ok_or_else(|| missing_record(&format!("the address {address}")))?;

    check_options(&request)?;
    let service: Option<Name> = request.options["netd.service"].as_str().map(str::parse).transpose()?;
    if let Some(service) = &service {
        check_service(driver, service, &offer.network).await?;
    }

    let endpoint = Endpoint {
        stage: Stage::Created,
        since: SystemTime::now(),
        network: offer.network,
        docker_network: request.network,
        address,
        service,
        sandbox: PathBuf::new(),
        container: None,
        aliases: Aliases::default(),
        dns: None,
        is_dns_sent: false,
    };
    driver
        .store
        .change(|state| state.endpoints.insert(endpoint_id(&request.id), endpoint))?;
    Ok(json!({"Interface": {"MacAddress": offer.reservation.mac}}))
}

fn check_options(request: &CreateEndpoint) -> Result<(), ApiError> {
    if !request.interface.mac_address.is_empty() {
        return Err(invalid(
            "an overlay of netd is routed, so no other container would see this MAC; netd derives it from the IP address",
            "leave out --mac-address: --ip gives a constant MAC, and a macvlan or bridge network takes any",
        ));
    }

    let mut keys = request
        .options
        .as_object()
        .into_iter()
        .flat_map(|options| options.keys());
    match keys.find(|key| key.starts_with("netd.") && *key != "netd.service") {
        Some(key) => Err(invalid(format!("the driver has no option {key}"), "netd.service=NAME")),
        None => Ok(()),
    }
}

/// Checks that a container on `network` may become a backend of the service `name`.
///
/// netd checks this too, but on Docker 20.10 only after the last call that can fail.
async fn check_service(driver: &Driver, name: &Name, network: &Name) -> Result<(), ApiError> {
    let path = format!("/v1/services/{name}");
    let view: ServiceView = with_retries(|| driver.netd.get(&path)).await?;
    if view.service.spec.attachable && view.service.networks().any(|name| name == network) {
        return check_access(driver, name).await;
    }
    Err(invalid(
        format!("service {name} accepts no containers on network {network}"),
        format!("netctl service inspect {name}"),
    ))
}

/// Fails if this node is a confined worker, which may not add backends.
async fn check_access(driver: &Driver, service: &Name) -> Result<(), ApiError> {
    let nodes: Vec<NodeView> = with_retries(|| driver.netd.get("/v1/nodes")).await?;
    let Some(me) = nodes.iter().find(|node| node.me) else {
        return Ok(());
    };

    let path = format!("/v1/nodes/@{}/access", me.id.0);
    let access: NodeAccess = with_retries(|| driver.netd.get(&path)).await?;
    if access.confined {
        return Err(confined(
            &Word(&me.hostname).to_string(),
            &format!("add a backend to the service {service}"),
        ));
    }
    Ok(())
}

/// Handles `Join`, by attaching the container's namespace.
pub(crate) async fn join(driver: &Arc<Driver>, request: Join) -> Result<Value, ApiError> {
    let id = endpoint_id(&request.id);
    if let Some(view) = attach::begin(driver, id.clone(), request.sandbox_key).await? {
        // The name must be in netd before Docker's command returns. After a failure, the loop tries again and logs it.
        let _ = netd_sync::sync_endpoint(driver, &id, Some(view)).await;
    }

    // Docker publishes ports on a bridge. Its gateway service adds `docker_gwbridge` to a container without one.
    let publishes = request.options["com.docker.network.portmap"][0].is_object();
    // Without `SrcName` Docker moves no device. Its live-restore finds ours by address, and expects this prefix.
    Ok(json!({"InterfaceName": {"SrcName": "", "DstPrefix": "netd"}, "DisableGatewayService": !publishes}))
}

/// Handles `DeleteEndpoint`. It succeeds even while netd is down, since `netd_sync` repeats the removal.
pub(crate) async fn delete_endpoint(driver: &Driver, request: DeleteEndpoint) -> Result<Value, ApiError> {
    let id = endpoint_id(&request.id);
    let saved = driver.store.update(&id, |endpoint| endpoint.stage = Stage::Deleted);
    if let Err(e) = attach::detach(driver, &id).await {
        tracing::info!("endpoint {id} will be removed later: {}", describe_error(&e));
    }
    driver.sync_netd.notify_one();
    saved.map(|()| json!({}))
}
