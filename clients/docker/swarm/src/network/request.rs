//! Checks the body of `POST /networks/create`, and converts it to netd's [`NetworkSpec`].
//!
//! The body is parsed twice: [`Request`] takes the fields that netd's network has too, and [`NetworkAnnotation`]
//! those that are stored for Docker's clients.

use std::{collections::BTreeMap, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use model::{Name, NetworkSpec, Vni};
use netd_util::shell::Word;
use serde::Deserialize;
use serde_json::{Value, json};

use super::annotation::{DEFAULT, MTU_OPTION, NetworkAnnotation, Pool, TYPED_NAME, VNI_OPTION, has_encrypted_option};
use crate::{Error, Result, json};

/// A network to create, with warnings for the user.
#[derive(Debug, Clone)]
pub struct Creation {
    pub name: Name,
    pub spec: NetworkSpec,
    pub warnings: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Request {
    /// Set only if the body describes a network of a running swarm.
    id: String,
    name: String,
    driver: String,
    scope: String,
    #[serde(rename = "EnableIPv4")]
    ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    ipv6: bool,
    internal: bool,
    ingress: bool,
    config_from: ConfigFrom,
    labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ConfigFrom {
    network: String,
}

/// Converts the body of a creation. For imports, it also accepts an item of Swarm's `GET /networks`.
pub fn from_docker(body: &Value) -> Result<Creation> {
    let request: Request = json::from_value(body)?;
    let mut annotation: NetworkAnnotation = json::from_value(body)?;
    let name = parse_name(&request)?;
    // Only `with_local_driver` may set this field, never the client.
    annotation.local = None;
    if request.scope == "swarm" && request.driver != "overlay" {
        return with_local_driver(name, request, annotation);
    }

    check_overlay(&request, &annotation)?;
    if !request.id.is_empty() {
        // The network is imported from a swarm that still uses this VNI.
        annotation.options.remove(VNI_OPTION);
    }
    // Swarm takes a VNI for each subnet. Here they share the first.
    if annotation.ipam.config.len() > 1
        && let Some(list) = annotation.options.get_mut(VNI_OPTION)
        && let Some(comma) = list.find(',')
    {
        list.truncate(comma);
    }

    let mut spec = NetworkSpec {
        ipv6: request.ipv6,
        internal: request.internal,
        mtu: parse_numeric_option(&annotation, MTU_OPTION)?.filter(|mtu| *mtu > 0),
        vni: parse_numeric_option::<u32>(&annotation, VNI_OPTION)?
            .map(Vni::try_from)
            .transpose()?,
        labels: request.labels,
        annotations: annotation.annotations(),
        ..NetworkSpec::default()
    };
    if request.name != name.as_str() {
        spec.annotations.insert(TYPED_NAME.into(), request.name);
    }

    spec.encrypted = has_encrypted_option(&spec.annotations);

    for pool in annotation.ipam.config.iter().filter(|pool| !pool.subnet.is_empty()) {
        add_subnet(&mut spec, pool)?;
    }
    let warnings = super::ipam::limit_addresses(&mut spec, &annotation.ipam.config)?;
    Ok(Creation { name, spec, warnings })
}

/// Converts a network whose driver is local to each node, such as bridge or macvlan.
///
/// It has the same addresses on each node, unless `--config-from` takes them from a network of the node.
fn with_local_driver(name: Name, request: Request, mut annotation: NetworkAnnotation) -> Result<Creation> {
    let driver = if request.driver.is_empty() {
        "bridge"
    } else {
        &request.driver
    };
    check_local_driver(driver, &request, &annotation)?;
    // The pools are only checked here: they belong to dockerd's network, not to netd's overlay.
    for pool in annotation.ipam.config.iter().filter(|pool| !pool.subnet.is_empty()) {
        add_subnet(&mut NetworkSpec::default(), pool)?;
    }

    let local = json!({
        "Name": request.name,
        "Driver": driver,
        "Options": annotation.options,
        "IPAM": annotation.ipam,
        "EnableIPv4": request.ipv4.unwrap_or(true),
        "EnableIPv6": request.ipv6,
        "Internal": request.internal,
        "ConfigFrom": {"Network": request.config_from.network},
    });
    let docker_network = Some(local.to_string());
    annotation.local = Some(local);

    let mut spec = NetworkSpec {
        internal: request.internal,
        docker_network,
        labels: request.labels,
        annotations: annotation.annotations(),
        ..NetworkSpec::default()
    };
    if request.name != name.as_str() {
        spec.annotations.insert(TYPED_NAME.into(), request.name);
    }
    Ok(Creation {
        name,
        spec,
        warnings: Vec::new(),
    })
}

fn check_local_driver(driver: &str, request: &Request, annotation: &NetworkAnnotation) -> Result<()> {
    if request.ingress {
        return Err(Error::new(403, "Ingress network can only be global scope network"));
    }
    if matches!(driver, "host" | "null" | "netd") {
        let message = format!("a network of the cluster cannot have the driver {driver}; use overlay");
        return Err(Error::new(403, message));
    }

    let has_own_configuration = request.ipv6
        || !annotation.options.is_empty()
        || !annotation.ipam.config.is_empty()
        || !matches!(annotation.ipam.driver.as_str(), "" | "default");
    if has_own_configuration && !request.config_from.network.is_empty() {
        return Err(Error::new(
            403,
            "user specified configurations are not supported if the network depends on a configuration network",
        ));
    }
    Ok(())
}

pub(super) fn name_conflict(name: &str) -> Error {
    Error::new(409, format!("network with name {name} already exists"))
}

/// Returns the network's name in netd. An ingress network is always `default` there, whatever the user calls it.
fn parse_name(request: &Request) -> Result<Name> {
    let name = &request.name;
    match name.trim().to_ascii_lowercase().as_str() {
        "" => Err(Error::invalid("invalid name: name is empty")),
        "ingress" if !request.ingress => Err(Error::new(
            409,
            "the name ingress is reserved; add --ingress, or choose another",
        )),
        "host" | "bridge" | "none" | DEFAULT => Err(Error::new(
            403,
            format!("{name} is a pre-defined network and cannot be created"),
        )),
        _ if request.ingress => {
            name.parse::<Name>()?;
            Ok(DEFAULT.parse()?)
        }
        _ => Ok(name.parse()?),
    }
}

fn check_overlay(request: &Request, annotation: &NetworkAnnotation) -> Result<()> {
    if request.ingress && annotation.attachable {
        return Err(Error::invalid_argument("ingress network cannot be attachable"));
    }
    let unsupported = if !matches!(request.driver.as_str(), "" | "overlay") {
        format!(
            "the driver {driver} without the scope swarm; try: docker network create -d {driver} --scope swarm, and declare it as external",
            driver = Word(&request.driver)
        )
    } else if !matches!(annotation.ipam.driver.as_str(), "" | "default") {
        format!("the IPAM driver {}; leave out --ipam-driver", annotation.ipam.driver)
    } else if !request.config_from.network.is_empty() {
        "a configuration for each node, if it is an overlay; leave out --config-from".to_owned()
    } else if request.ipv4 == Some(false) {
        "IPv6 alone; leave out --ipv4=false".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::invalid_argument(format!(
        "network {}: a network of the cluster cannot have {unsupported}",
        request.name
    )))
}

fn parse_numeric_option<T: FromStr>(annotation: &NetworkAnnotation, option: &str) -> Result<Option<T>> {
    let Some(text) = annotation.options.get(option) else {
        return Ok(None);
    };
    text.parse()
        .map(Some)
        .map_err(|_| Error::invalid_argument(format!("option {option}={text} is not one number in its range")))
}

/// Checks a pool, and adds its subnet to `spec`.
///
/// Addresses that netd does not use are checked too: one malformed address makes clients reject the whole list of
/// networks.
fn add_subnet(spec: &mut NetworkSpec, pool: &Pool) -> Result<()> {
    let invalid = |what: String| Error::invalid(format!("invalid network config:\ninvalid {what}"));
    let Ok(subnet) = pool.subnet.parse::<IpNet>() else {
        return Err(invalid(format!("subnet {}: invalid CIDR block notation", pool.subnet)));
    };
    if !pool.range.is_empty() && !pool.range.parse::<IpNet>().is_ok_and(|range| subnet.contains(&range)) {
        return Err(invalid(format!("ip-range {}: no part of {subnet}", pool.range)));
    }

    let gateway = Some(&pool.gateway).filter(|gateway| !gateway.is_empty());
    for address in pool.auxiliary_addresses.values().chain(gateway) {
        if !address.parse::<IpAddr>().is_ok_and(|address| subnet.contains(&address)) {
            return Err(invalid(format!("address {address}: not in {subnet}")));
        }
    }

    spec.add_subnet(subnet);
    Ok(())
}
