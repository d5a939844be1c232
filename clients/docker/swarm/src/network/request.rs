//! The body of `POST /networks/create` as netd's specification.

use std::{collections::BTreeMap, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use model::{Name, NetworkSpec, Vni};
use serde::Deserialize;
use serde_json::Value;

use super::annotation::{DEFAULT, MTU_OPTION, NetworkAnnotation, Pool, TYPED_NAME, VNI_OPTION, unmet_protection};
use crate::{Error, Result, json};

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

/// Also reads an item of Swarm's `GET /networks`.
pub fn from_docker(body: &Value) -> Result<Creation> {
    let (request, mut annotation): (Request, NetworkAnnotation) = (json::from_value(body)?, json::from_value(body)?);
    let name = parse_name(&request.name)?;
    check(&request, &annotation)?;
    if !request.id.is_empty() {
        // That swarm still uses its VNI.
        annotation.options.remove(VNI_OPTION);
    }
    let mut spec = NetworkSpec {
        ipv6: request.ipv6,
        internal: request.internal,
        mtu: number(&annotation, MTU_OPTION)?.filter(|mtu| *mtu > 0),
        vni: number::<u32>(&annotation, VNI_OPTION)?.map(Vni::try_from).transpose()?,
        labels: request.labels,
        annotations: annotation.annotations(),
        ..NetworkSpec::default()
    };
    if request.name != name.as_str() {
        spec.annotations.insert(TYPED_NAME.into(), request.name);
    }
    let mut warnings = Vec::from_iter(unmet_protection(&name, &spec.annotations));
    for pool in annotation.ipam.config.iter().filter(|pool| !pool.subnet.is_empty()) {
        add_subnet(&mut spec, pool)?;
        if !pool.range.is_empty() || !pool.auxiliary_addresses.is_empty() {
            warnings.push(format!(
                "network {name} uses all of {}: netd ignores --ip-range and --aux-address",
                pool.subnet
            ));
        }
    }
    Ok(Creation { name, spec, warnings })
}

pub(super) fn exists(name: &str) -> Error {
    Error::new(409, format!("network with name {name} already exists"))
}

fn parse_name(name: &str) -> Result<Name> {
    match name.trim().to_ascii_lowercase().as_str() {
        "" => Err(Error::invalid("invalid name: name is empty")),
        "ingress" => Err(exists(name)),
        "host" | "bridge" | "none" | DEFAULT => Err(Error::new(
            403,
            format!("{name} is a pre-defined network and cannot be created"),
        )),
        _ => Ok(name.parse()?),
    }
}

fn check(request: &Request, annotation: &NetworkAnnotation) -> Result<()> {
    if request.ingress {
        return Err(Error::already_exists("ingress network is already present"));
    }
    let lacking = if !matches!(request.driver.as_str(), "" | "overlay") {
        format!("the driver {}; use overlay", request.driver)
    } else if !matches!(annotation.ipam.driver.as_str(), "" | "default") {
        format!("the IPAM driver {}; leave out --ipam-driver", annotation.ipam.driver)
    } else if !request.config_from.network.is_empty() {
        "a configuration for each node; leave out --config-from".to_owned()
    } else if request.ipv4 == Some(false) {
        "IPv6 alone; leave out --ipv4=false".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::invalid_argument(format!(
        "network {}: a network of the cluster cannot have {lacking}",
        request.name
    )))
}

fn number<T: FromStr>(annotation: &NetworkAnnotation, option: &str) -> Result<Option<T>> {
    let bad = |text| Error::invalid_argument(format!("option {option}={text} is not one number in its range"));
    let text = annotation.options.get(option);
    text.map(|text| text.parse().map_err(|_| bad(text))).transpose()
}

/// Checks the unused addresses too: one malformed address makes clients reject the whole list of networks.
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
    let second = match subnet {
        IpNet::V4(subnet) => spec.subnet.replace(subnet).is_some(),
        IpNet::V6(subnet) => spec.subnet6.replace(subnet).is_some(),
    };
    match second {
        true => Err(invalid(format!("subnet {subnet}: give one subnet for each IP version"))),
        false => Ok(()),
    }
}
