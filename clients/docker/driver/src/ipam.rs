//! Implements the calls of Docker's IPAM driver, which hands out pools and addresses.
//!
//! A *pool* is a subnet of one of netd's networks. Its id is `NETWORK/SUBNET`, so pools need no records. An address
//! is reserved in netd, and kept as an [`Offer`] until Docker creates the endpoint for it.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, SystemTime},
};

use ipnet::IpNet;
use model::{
    ApiError, Name,
    api::{NetworkView, Reservation},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    driver::{Driver, invalid, missing_record, with_retries},
    store::{Offer, Stage, age},
};

pub(crate) const ADDRESS_SPACE: &str = "netd";
pub(crate) const CREATE_HINT: &str = "docker network create -d netd --ipam-driver netd --ipam-opt network=NAME NAME";
pub(crate) const RESERVE_HINT: &str = "leave out --gateway and --aux-address, and give them to netctl network create";
/// The pool that stands for all IPv4 subnets of a network. dockerd allows `--ip` only if a pool was named.
const ANY_POOL: &str = "0.0.0.0/0";
/// How long an offer keeps the next one waiting. Docker takes it up within milliseconds, unless dockerd dies.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);
const OFFER_POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct PoolRequest {
    pool: String,
    sub_pool: String,
    options: Option<BTreeMap<String, String>>,
    v6: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AddressRequest {
    #[serde(rename = "PoolID")]
    pool_id: String,
    address: String,
    #[serde(default)]
    options: Value,
}

pub(crate) async fn networks(driver: &Driver) -> Result<Vec<NetworkView>, ApiError> {
    with_retries(|| driver.netd.get("/v1/networks")).await
}

/// Finds the network by its name, else by its subnet: compose drops the options of an IPAM driver.
async fn requested_network(driver: &Driver, request: &PoolRequest) -> Result<NetworkView, ApiError> {
    let mut views = networks(driver).await?.into_iter();
    if let Some(name) = request.options.as_ref().and_then(|options| options.get("network")) {
        let name: Name = name.parse()?;
        return views.find(|view| view.name == name).ok_or_else(|| {
            invalid(
                format!("netd has no network {name}"),
                format!("netctl network create {name}"),
            )
        });
    }

    let Ok(subnet) = request.pool.parse::<IpNet>() else {
        let family = if request.v6 { "IPv6" } else { "IPv4" };
        let hint = format!("{CREATE_HINT}\nor in compose the {family} subnet from netctl network ls as ipam.config");
        return Err(invalid("neither --ipam-opt nor --subnet names netd's network", hint));
    };
    views
        .find(|view| view.network.subnets().any(|candidate| candidate == subnet))
        .ok_or_else(|| {
            invalid(
                format!("no network of netd has the subnet {subnet}"),
                "netctl network ls",
            )
        })
}

/// Handles `RequestPool`, which dockerd calls for each address family when a network is created.
pub(crate) async fn request_pool(driver: &Driver, request: PoolRequest) -> Result<Value, ApiError> {
    let view = requested_network(driver, &request).await?;
    let name = &view.name;
    let first = match (request.v6, view.network.subnet6) {
        (false, _) => IpNet::V4(view.network.subnet),
        (true, Some(subnet)) => IpNet::V6(subnet),
        (true, None) => {
            return Err(invalid(
                format!("netd's network {name} has no IPv6"),
                "leave out --ipv6",
            ));
        }
    };

    let requested = request.pool.parse::<IpNet>().ok();
    let subnet = view
        .network
        .subnets()
        .find(|candidate| Some(*candidate) == requested)
        .unwrap_or(first);
    let is_named = !request.pool.is_empty() && request.pool != ANY_POOL;
    let names_foreign_subnet = is_named && requested != Some(subnet);
    let has_ip_range = !request.sub_pool.is_empty();
    if has_ip_range || names_foreign_subnet {
        return Err(invalid(
            format!("netd's network {name} has the subnet {subnet}, and its own ranges"),
            "leave out --subnet and --ip-range",
        ));
    }

    // The host has routes into the subnet. Docker takes that for a conflict, and would keep asking for another pool,
    // unless the user has chosen this one.
    let pool = if request.v6 || is_named {
        subnet.to_string()
    } else {
        ANY_POOL.to_owned()
    };
    // Without a gateway, Docker would request an address for one.
    let data = json!({"com.docker.network.gateway": IpNet::from(subnet.network())});
    Ok(json!({"PoolID": format!("{name}/{subnet}"), "Pool": pool, "Data": data}))
}

/// Handles `RequestAddress`. dockerd asks for a container's IPv4 address first, and then for its IPv6 address.
pub(crate) async fn request_address(driver: &Driver, request: AddressRequest) -> Result<Value, ApiError> {
    if request.options["RequestAddressType"] == "com.docker.network.gateway" {
        return Err(invalid(
            format!(
                "the gateway {} belongs to netd's network, not to Docker's",
                request.address
            ),
            RESERVE_HINT,
        ));
    }

    // The address is empty unless the user has chosen one.
    let requested: Option<IpAddr> = request.address.parse().ok();
    let unknown = || invalid(format!("{:?} is no pool of netd", request.pool_id), CREATE_HINT);
    let (network, subnet) = request.pool_id.split_once('/').ok_or_else(unknown)?;
    let network: Name = network.parse()?;
    let subnet: IpNet = subnet.parse().map_err(|_| unknown())?;

    let address = match subnet {
        IpNet::V4(_) => Some(IpAddr::V4(make_offer(driver, &network, requested).await?.v4)),
        IpNet::V6(_) => paired_ipv6(driver, &network, requested)?,
    };
    let address = match address {
        Some(address) => with_prefix(driver, &network, subnet, address).await?,
        None => None,
    };
    match address {
        Some(address) => Ok(json!({"Address": address})),
        None => Err(invalid(
            format!("netd's network {network} no longer has the subnet {subnet}"),
            "remove Docker's network and create it again",
        )),
    }
}

/// Returns the IPv6 address of the network's open offer. Refuses a request for any other.
fn paired_ipv6(driver: &Driver, network: &Name, requested: Option<IpAddr>) -> Result<Option<IpAddr>, ApiError> {
    let offer = last_offer(driver, network).ok_or_else(|| missing_record("the container's IPv4 address"))?;
    let paired = offer.reservation.v6.map(IpAddr::V6);
    if let Some(requested) = requested
        && let Some(paired) = paired
        && requested != paired
    {
        return Err(invalid(
            format!(
                "cannot assign {requested}: netd pairs the container's address {} with {paired}",
                offer.reservation.v4
            ),
            "give --ip with the same host number as --ip6, or --ip alone",
        ));
    }
    Ok(paired)
}

/// Adds the prefix length to `address`. Returns `None` if `pool` is no longer a subnet of the network.
///
/// netd's network can gain subnets and Docker's cannot, so one pool hands out addresses of all subnets.
async fn with_prefix(driver: &Driver, name: &Name, pool: IpNet, address: IpAddr) -> Result<Option<IpNet>, ApiError> {
    if pool.contains(&address) {
        return Ok(IpNet::new(address, pool.prefix_len()).ok());
    }

    let path = format!("/v1/networks/{name}");
    let view: NetworkView = with_retries(|| driver.netd.get(&path)).await?;
    let has_pool = view.network.subnets().any(|candidate| candidate == pool);
    Ok(has_pool.then(|| view.network.with_prefix(address)))
}

/// Reserves both addresses of an endpoint. Nothing links Docker's request for IPv6 to that for IPv4, so a network has
/// one open offer at a time.
async fn make_offer(driver: &Driver, network: &Name, requested: Option<IpAddr>) -> Result<Reservation, ApiError> {
    let path = format!("/v1/networks/{network}/reservations");
    let body = json!({"address": requested});
    let reservation: Reservation = with_retries(|| driver.netd.post(&path, &body)).await?;

    let _guard = driver.offering.lock().await;
    if let Some(requested) = requested {
        refuse_if_starting(driver, requested)?;
    }
    while awaits_ipv6_request(driver, network) {
        tokio::time::sleep(OFFER_POLL_INTERVAL).await;
    }

    driver.store.change(|state| {
        state
            .offers
            .retain(|offer| age(offer.since) < Duration::from_millis(offer.reservation.expires_in_ms));
        state.offers.push(Offer {
            network: network.clone(),
            reservation: reservation.clone(),
            since: SystemTime::now(),
        });
    })?;
    Ok(reservation)
}

/// Whether Docker may still ask for the IPv6 address of the network's last offer. A newer offer would answer instead.
fn awaits_ipv6_request(driver: &Driver, network: &Name) -> bool {
    last_offer(driver, network).is_some_and(|offer| offer.reservation.v6.is_some() && age(offer.since) < OFFER_TIMEOUT)
}

/// Refuses an address that a starting container on this node already has.
///
/// netd renews a reservation for whoever asks, so it cannot tell a repeated start from a second container.
fn refuse_if_starting(driver: &Driver, requested: IpAddr) -> Result<(), ApiError> {
    let is_starting = driver.store.read(|state| {
        let has_endpoint = state
            .endpoints
            .values()
            .any(|endpoint| matches!(endpoint.stage, Stage::Created | Stage::Joining) && requested == endpoint.address);
        let has_offer = state
            .offers
            .iter()
            .any(|offer| requested == offer.reservation.v4 && age(offer.since) < OFFER_TIMEOUT);
        has_endpoint || has_offer
    });
    if is_starting {
        return Err(invalid(
            format!("{requested} belongs to a container that is starting on this node"),
            "choose another address",
        ));
    }
    Ok(())
}

fn last_offer(driver: &Driver, network: &Name) -> Option<Offer> {
    driver
        .store
        .read(|state| state.offers.iter().rfind(|offer| offer.network == *network).cloned())
}

/// Removes all offers of this IPv4 address, and returns the newest.
pub(crate) fn take_offer(driver: &Driver, address: IpAddr) -> Result<Option<Offer>, ApiError> {
    driver.store.change(|state| {
        state
            .offers
            .extract_if(.., |offer| address == offer.reservation.v4)
            .last()
    })
}

/// Handles `ReleaseAddress` by dropping the offer. netd frees an address with its endpoint, or when the reservation
/// expires.
pub(crate) fn release_address(driver: &Driver, request: AddressRequest) -> Result<Value, ApiError> {
    if let Ok(address) = request.address.parse() {
        take_offer(driver, address)?;
    }
    Ok(json!({}))
}
