//! The protocol of netavark's plug-ins, which Podman 5 and 6 speak.
//!
//! netavark runs the plug-in with `create` for a new network, and with `setup` and `teardown` for a
//! container. This module parses their JSON input and builds their output.

use std::{collections::BTreeMap, net::IpAddr};

use model::{
    ApiError, EndpointId, Name,
    api::{AttachmentCreate, AttachmentView, PortMapping},
    intent,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::input::{
    collect_names, decode, endpoint_id, fixed_addresses, invalid, port_mapping, resolver_values, split_list,
};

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

    /// Returns the name of netd's network, which defaults to that of Podman's.
    pub fn name_in_netd(&self) -> Result<Name, ApiError> {
        Ok(self.options.get("network").unwrap_or(&self.name).parse()?)
    }

    /// Returns the path of netd's socket, or `None` for the default.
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

    /// Builds the request that attaches the network namespace at the path `netns`.
    pub fn request(&self, netns: &str) -> Result<AttachmentCreate, ApiError> {
        let connection = &self.network_options;
        check_options(&connection.options, &["service"])?;
        let service = connection
            .options
            .get("service")
            .or(self.network.options.get("service"));

        // A range may be huge. One mapping beyond the limit is enough for netd to refuse the request.
        let ports = self
            .port_mappings
            .iter()
            .flat_map(Ports::mappings)
            .take(PortMapping::MAX + 1);

        Ok(AttachmentCreate {
            network: self.network.name_in_netd()?,
            netns: netns.to_owned(),
            interface: connection.interface_name.clone(),
            owner: self.owner(),
            service: service
                .filter(|name| !name.is_empty())
                .map(|name| name.parse())
                .transpose()?,
            addresses: fixed_addresses(connection.static_ips.clone(), connection.static_mac.as_deref())?,
            aliases: collect_names(&[&self.container_name], connection.aliases.iter().map(String::as_str))?,
            ports: ports.collect::<Result<_, _>>()?,
        })
    }

    fn owner(&self) -> String {
        format!("netavark:{}", self.network.name)
    }
}

impl Ports {
    /// Expands the range into one mapping for each port and protocol.
    fn mappings(&self) -> impl Iterator<Item = Result<PortMapping, ApiError>> {
        split_list(&self.protocol).flat_map(move |protocol| {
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
    for (key, flag, is_enabled) in [
        ("internal", "--internal", network.internal),
        ("ipv6_enabled", "--ipv6", network.subnet6.is_some()),
    ] {
        if input[key] == true && !is_enabled {
            return Err(invalid(
                format!("netd's network {name} was created without {flag}"),
                "leave the flag out, or use another network",
            ));
        }
        input[key] = is_enabled.into();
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
            .map(|assigned| json!({"ipnet": assigned.address, "gateway": assigned.gateway})),
    );
    json!({
        "dns_server_ips": resolver_values(&endpoint.resolv_conf, "nameserver"),
        "dns_search_domains": resolver_values(&endpoint.resolv_conf, "search"),
        "interfaces": {&endpoint.interface: {"mac_address": endpoint.mac.to_string(), "subnets": subnets}},
    })
}
