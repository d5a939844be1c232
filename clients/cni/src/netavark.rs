//! The protocol of netavark's plug-ins, which Podman 5 and 6 speak.

use std::{collections::BTreeMap, net::IpAddr};

use model::{
    ApiError, EndpointId, Name,
    api::{AttachmentCreate, AttachmentView, PortMapping},
    intent,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::input::{decode, endpoint_id, fixed_addresses, invalid, items, names, port_mapping, resolver_values};

pub const API_VERSION: &str = "1.0.0";

type Options = BTreeMap<String, String>;

/// The input of `create`.
#[derive(Deserialize)]
pub struct Network {
    name: String,
    #[serde(default)]
    options: Options,
}

/// The input of `setup` and `teardown`.
#[derive(Deserialize)]
pub struct Container {
    container_id: String,
    container_name: String,
    #[serde(default)]
    port_mappings: Vec<Ports>,
    pub network: Network,
    network_options: Connection,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Connection {
    interface_name: String,
    aliases: Vec<String>,
    static_ips: Vec<IpAddr>,
    static_mac: Option<String>,
    options: Options,
}

#[derive(Deserialize)]
struct Ports {
    host_ip: String,
    host_port: u16,
    container_port: u16,
    /// May be a list with commas.
    protocol: String,
    /// The number of ports.
    range: u16,
}

impl Network {
    /// Refuses the flags of `podman network create` that would have no effect.
    pub fn parse(input: &Value) -> Result<Network, ApiError> {
        for (pointer, flag) in [
            ("/subnets/0", "--subnet"),
            ("/routes/0", "--route"),
            ("/network_dns_servers/0", "--dns"),
            ("/network_interface", "--interface-name"),
            ("/ipam_options/driver", "--ipam-driver"),
        ] {
            if input
                .pointer(pointer)
                .is_some_and(|value| value != "" && value != "none")
            {
                let message =
                    format!("the driver netd takes no {flag}: netd's network decides addresses, routes and DNS");
                return Err(invalid(message, "netctl network ls"));
            }
        }
        let network: Network = decode(input)?;
        check_options(&network.options, &["network", "service", "socket"])?;
        Ok(network)
    }

    pub fn name_in_netd(&self) -> Result<Name, ApiError> {
        Ok(self.options.get("network").unwrap_or(&self.name).parse()?)
    }

    pub fn socket(&self) -> Option<&str> {
        self.options.get("socket").map(String::as_str)
    }
}

impl Container {
    pub fn parse(input: &Value) -> Result<Container, ApiError> {
        decode(input)
    }

    pub fn endpoint(&self) -> Result<EndpointId, ApiError> {
        endpoint_id(&self.owner(), &self.container_id, &self.network_options.interface_name)
    }

    pub fn request(&self, netns: &str) -> Result<AttachmentCreate, ApiError> {
        let own = &self.network_options;
        check_options(&own.options, &["service"])?;
        let service = own.options.get("service").or(self.network.options.get("service"));
        // One too many is enough for netd's refusal.
        let ports = self
            .port_mappings
            .iter()
            .flat_map(Ports::each)
            .take(PortMapping::MAX + 1);
        Ok(AttachmentCreate {
            network: self.network.name_in_netd()?,
            netns: netns.to_owned(),
            interface: own.interface_name.clone(),
            owner: self.owner(),
            service: service
                .filter(|name| !name.is_empty())
                .map(|name| name.parse())
                .transpose()?,
            addresses: fixed_addresses(own.static_ips.clone(), own.static_mac.as_deref())?,
            aliases: names(&[&self.container_name], own.aliases.iter().map(String::as_str))?,
            ports: ports.collect::<Result<_, _>>()?,
        })
    }

    fn owner(&self) -> String {
        format!("netavark:{}", self.network.name)
    }
}

impl Ports {
    fn each(&self) -> impl Iterator<Item = Result<PortMapping, ApiError>> {
        items(&self.protocol).flat_map(move |protocol| {
            let pairs = (self.host_port..=u16::MAX).zip(self.container_port..=u16::MAX);
            pairs
                .take(self.range.max(1).into())
                .map(move |(published, target)| port_mapping(&self.host_ip, published, target, protocol))
        })
    }
}

fn check_options(options: &Options, known: &[&str]) -> Result<(), ApiError> {
    match options.keys().find(|key| !known.contains(&key.as_str())) {
        Some(key) => Err(invalid(
            format!("the driver netd has no option {key:?} here"),
            format!("its options: {}", known.join(", ")),
        )),
        None => Ok(()),
    }
}

/// The answer to `create`. Podman must neither choose addresses nor start its own DNS server.
pub fn created(mut input: Value, name: &Name, network: &intent::Network) -> Result<Value, ApiError> {
    for (key, flag, has) in [
        ("internal", "--internal", network.internal),
        ("ipv6_enabled", "--ipv6", network.subnet6.is_some()),
    ] {
        if input[key] == true && !has {
            return Err(invalid(
                format!("netd's network {name} was created without {flag}"),
                "leave the flag out, or use another network",
            ));
        }
        input[key] = has.into();
    }
    input["ipam_options"] = json!({"driver": "none"});
    input["dns_enabled"] = false.into();
    Ok(input)
}

/// The answer to `setup`.
pub fn status(view: &AttachmentView) -> Value {
    let endpoint = &view.endpoint;
    let subnets = Vec::from_iter(
        view.addresses
            .iter()
            .map(|own| json!({"ipnet": own.address, "gateway": own.gateway})),
    );
    json!({
        "dns_server_ips": resolver_values(&endpoint.resolv_conf, "nameserver"),
        "dns_search_domains": resolver_values(&endpoint.resolv_conf, "search"),
        "interfaces": {&endpoint.interface: {"mac_address": endpoint.mac.to_string(), "subnets": subnets}},
    })
}
