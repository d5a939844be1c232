//! The IPAM driver. A pool's id is `NETWORK/SUBNET`, so pools need no records.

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
    driver::{Driver, interrupted, invalid, patiently},
    store::{Offer, Stage, age},
};

pub(crate) const ADDRESS_SPACE: &str = "netd";
pub(crate) const CREATE: &str = "docker network create -d netd --ipam-driver netd --ipam-opt network=NAME NAME";
pub(crate) const RESERVE_IN_NETD: &str =
    "leave out --gateway and --aux-address, and give them to netctl network create";
/// The pool that stands for all IPv4 subnets of a network. dockerd allows `--ip` only if a pool was named.
const ANY_POOL: &str = "0.0.0.0/0";
/// How long an offer keeps the next one waiting. Docker takes it up within milliseconds, unless dockerd dies.
const OFFER_TURN: Duration = Duration::from_secs(3);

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
    patiently(|| driver.netd.get("/v1/networks")).await
}

/// Finds the network by its name, else by its subnet: compose drops the options of an IPAM driver.
async fn requested_network(driver: &Driver, request: &PoolRequest) -> Result<NetworkView, ApiError> {
    let mut all = networks(driver).await?.into_iter();
    if let Some(name) = request.options.as_ref().and_then(|options| options.get("network")) {
        let name: Name = name.parse()?;
        let absent = || {
            invalid(
                format!("netd has no network {name}"),
                format!("netctl network create {name}"),
            )
        };
        return all.find(|view| view.name == name).ok_or_else(absent);
    }
    let Ok(subnet) = request.pool.parse::<IpNet>() else {
        let family = if request.v6 { "IPv6" } else { "IPv4" };
        let hint = format!("{CREATE}\nor in compose the {family} subnet from netctl network ls as ipam.config");
        return Err(invalid("neither --ipam-opt nor --subnet names netd's network", hint));
    };
    all.find(|view| view.network.subnets().any(|own| own == subnet))
        .ok_or_else(|| {
            invalid(
                format!("no network of netd has the subnet {subnet}"),
                "netctl network ls",
            )
        })
}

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
    let asked = request.pool.parse::<IpNet>().ok();
    let subnet = view.network.subnets().find(|own| Some(*own) == asked).unwrap_or(first);
    let is_named = !request.pool.is_empty() && request.pool != ANY_POOL;
    if !request.sub_pool.is_empty() || is_named && asked != Some(subnet) {
        return Err(invalid(
            format!("netd's network {name} has the subnet {subnet}, and its own ranges"),
            "leave out --subnet and --ip-range",
        ));
    }
    // The host routes the subnet or parts of it. Docker would ask for another one for ever, unless the user chose it.
    let pool = match request.v6 || is_named {
        true => subnet.to_string(),
        false => ANY_POOL.to_owned(),
    };
    // Without a gateway, Docker would request an address for one.
    let data = json!({"com.docker.network.gateway": IpNet::from(subnet.network())});
    Ok(json!({"PoolID": format!("{name}/{subnet}"), "Pool": pool, "Data": data}))
}

pub(crate) async fn request_address(driver: &Driver, request: AddressRequest) -> Result<Value, ApiError> {
    if request.options["RequestAddressType"] == "com.docker.network.gateway" {
        return Err(invalid(
            format!(
                "the gateway {} belongs to netd's network, not to Docker's",
                request.address
            ),
            RESERVE_IN_NETD,
        ));
    }
    let asked: Option<IpAddr> = request.address.parse().ok();
    let unknown = || invalid(format!("{:?} is no pool of netd", request.pool_id), CREATE);
    let (network, subnet) = request.pool_id.split_once('/').ok_or_else(unknown)?;
    let (network, subnet): (Name, IpNet) = (network.parse()?, subnet.parse().map_err(|_| unknown())?);
    let address = match subnet {
        IpNet::V4(_) => Some(IpAddr::V4(offer(driver, &network, asked).await?.v4)),
        IpNet::V6(_) => {
            let offer = last_offer(driver, &network).ok_or_else(|| interrupted("the container's IPv4 address"))?;
            let paired = offer.reservation.v6.map(IpAddr::V6);
            if let Some((asked, paired)) = asked.zip(paired).filter(|(asked, paired)| asked != paired) {
                return Err(invalid(
                    format!(
                        "cannot assign {asked}: netd pairs the container's address {} with {paired}",
                        offer.reservation.v4
                    ),
                    "give --ip with the same host number as --ip6, or --ip alone",
                ));
            }
            paired
        }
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

/// Docker's network cannot grow, so each of its pools gives addresses of all subnets. Returns `None` if `pool` is none
/// of them.
async fn with_prefix(driver: &Driver, name: &Name, pool: IpNet, address: IpAddr) -> Result<Option<IpNet>, ApiError> {
    if pool.contains(&address) {
        return Ok(IpNet::new(address, pool.prefix_len()).ok());
    }
    let path = format!("/v1/networks/{name}");
    let view: NetworkView = patiently(|| driver.netd.get(&path)).await?;
    let has_pool = view.network.subnets().any(|own| own == pool);
    Ok(has_pool.then(|| view.network.with_prefix(address)))
}

/// Reserves both addresses of an endpoint. Nothing links Docker's request for IPv6 to that for IPv4, so a network has
/// one open offer at a time.
async fn offer(driver: &Driver, network: &Name, asked: Option<IpAddr>) -> Result<Reservation, ApiError> {
    let path = format!("/v1/networks/{network}/reservations");
    let body = json!({"address": asked});
    let reservation: Reservation = patiently(|| driver.netd.post(&path, &body)).await?;
    let _turn = driver.offering.lock().await;
    if let Some(asked) = asked {
        check_asked(driver, asked)?;
    }
    while last_offer(driver, network).is_some_and(|o| o.reservation.v6.is_some() && age(o.since) < OFFER_TURN) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    driver.store.change(|state| {
        state
            .offers
            .retain(|o| age(o.since) < Duration::from_millis(o.reservation.expires_in_ms));
        state.offers.push(Offer {
            network: network.clone(),
            reservation: reservation.clone(),
            since: SystemTime::now(),
        });
    })?;
    Ok(reservation)
}

/// netd renews a reservation for whoever asks, so it cannot tell a repeated start from a second container.
fn check_asked(driver: &Driver, asked: IpAddr) -> Result<(), ApiError> {
    let is_starting = driver.store.read(|state| {
        let mut starting = state
            .endpoints
            .values()
            .filter(|e| matches!(e.stage, Stage::Created | Stage::Joining));
        starting.any(|e| asked == e.address)
            || state
                .offers
                .iter()
                .any(|o| asked == o.reservation.v4 && age(o.since) < OFFER_TURN)
    });
    if is_starting {
        return Err(invalid(
            format!("{asked} belongs to a container that is starting on this node"),
            "choose another address",
        ));
    }
    Ok(())
}

fn last_offer(driver: &Driver, network: &Name) -> Option<Offer> {
    driver
        .store
        .read(|state| state.offers.iter().rfind(|o| o.network == *network).cloned())
}

pub(crate) fn take_offer(driver: &Driver, address: IpAddr) -> Result<Option<Offer>, ApiError> {
    driver
        .store
        .change(|state| state.offers.extract_if(.., |o| address == o.reservation.v4).last())
}

/// netd frees an address with its endpoint, or when the reservation expires.
pub(crate) fn release_address(driver: &Driver, request: AddressRequest) -> Result<Value, ApiError> {
    if let Ok(address) = request.address.parse() {
        take_offer(driver, address)?;
    }
    Ok(json!({}))
}
