//! Reads the configuration and the arguments of ADD.

use std::collections::BTreeMap;

use model::{ApiError, Name, api::AttachmentCreate};
use serde::Deserialize;
use serde_json::Value;

use crate::input::{address, decode, fixed_addresses, invalid, items, names, port_mapping};

const OWN_KEYS: [&str; 3] = ["network", "service", "socket"];
const KEYS_OF_CNI: [&str; 8] = [
    "cniVersion",
    "cniVersions",
    "name",
    "type",
    "capabilities",
    "runtimeConfig",
    "args",
    "prevResult",
];
const OWN_ARGUMENTS: [&str; 3] = ["NETD_NETWORK", "NETD_SERVICE", "NETD_ALIASES"];

pub(super) struct Container<'a> {
    pub(super) id: &'a str,
    pub(super) netns: &'a str,
    pub(super) interface: &'a str,
    pub(super) arguments: BTreeMap<String, &'a str>,
}

impl Container<'_> {
    fn own_names(&self) -> Vec<&str> {
        if let Some(name) = self.arguments.get("K8S_POD_NAME") {
            return vec![name];
        }
        // nerdctl passes `--hostname`, but not `--name`. A worker may be forbidden to announce a name with a dot.
        let host_name = self.arguments.get("NERDCTL_CNI_DHCP_HOSTNAME");
        let label = host_name.and_then(|name| name.split('.').next());
        label.into_iter().chain([self.short_id()]).collect()
    }

    /// A DNS label cannot hold 64 digits, so this returns the 12 that runtimes show. nerdctl and `ctr` put containerd's
    /// namespace and a hyphen before an id.
    fn short_id(&self) -> &str {
        let digits = self.id.rsplit('-').next().filter(|digits| digits.len() == 64);
        digits.and_then(|digits| digits.get(..12)).unwrap_or(self.id)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    name: String,
    network: Option<String>,
    service: Option<String>,
    runtime_config: RuntimeConfig,
    args: Args,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Args {
    cni: RuntimeConfig,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RuntimeConfig {
    /// A list by CNI's conventions. Podman sends one for each network.
    aliases: Value,
    ips: Vec<String>,
    mac: Option<String>,
    port_mappings: Vec<Port>,
}

/// The library of containerd and Nomad writes these keys in capitals.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Port {
    #[serde(alias = "HostPort")]
    host_port: u16,
    #[serde(alias = "ContainerPort")]
    container_port: u16,
    #[serde(default, alias = "Protocol")]
    protocol: String,
    #[serde(default, rename = "hostIP", alias = "HostIP")]
    host_ip: String,
}

/// `ctr` empties `CNI_ARGS` but passes other variables on, so `NETD_CNI_ARGS` adds to it.
pub(super) fn arguments(environment: &BTreeMap<String, String>) -> Result<BTreeMap<String, &str>, ApiError> {
    let mut all = BTreeMap::new();
    for variable in ["CNI_ARGS", "NETD_CNI_ARGS"] {
        let pairs = environment.get(variable).into_iter().flat_map(|text| text.split(';'));
        for pair in pairs.filter(|pair| !pair.trim().is_empty()) {
            let hint = || format!("KEY=VALUE;KEY=VALUE with IP, {}", OWN_ARGUMENTS.join(", "));
            let refusal = || invalid(format!("{variable} has the unknown argument {pair:?}"), hint());
            let (key, value) = pair.split_once('=').ok_or_else(refusal)?;
            let key = key.trim().to_ascii_uppercase();
            let is_for_netd = key.starts_with("NETD_") || variable == "NETD_CNI_ARGS";
            if is_for_netd && key != "IP" && !OWN_ARGUMENTS.contains(&key.as_str()) {
                return Err(refusal());
            }
            all.insert(key, value.trim().trim_matches(['"', '\'']));
        }
    }
    Ok(all)
}

/// Refuses a key that would have no effect. Those with a domain belong to the runtime.
pub(super) fn check_keys(config: &Value) -> Result<(), ApiError> {
    for (key, value) in config.as_object().into_iter().flatten() {
        let is_known = OWN_KEYS.iter().chain(&KEYS_OF_CNI).any(|known| known == key) || key.contains('.');
        if !is_known && value.as_object().is_none_or(|fields| !fields.is_empty()) {
            let hint = format!(
                "remove it: netd's network decides addresses, routes and DNS. The keys are {}",
                OWN_KEYS.join(", ")
            );
            return Err(invalid(format!("netd-cni does not support \"{key}\": {value}"), hint));
        }
    }
    Ok(())
}

pub(super) fn network(config: &Value) -> Result<Name, ApiError> {
    let Config { name, network, .. } = decode(config)?;
    Ok(network.unwrap_or(name).parse()?)
}

pub(super) fn request(owner: &str, container: &Container<'_>, config: &Value) -> Result<AttachmentCreate, ApiError> {
    let Config {
        name,
        network,
        service,
        runtime_config: runtime,
        args,
    } = decode(config)?;
    let argument = |key: &str| container.arguments.get(key).copied();
    let listed = |key| items(argument(key).unwrap_or_default());
    let mac = argument("MAC").or(runtime.mac.as_deref()).or(args.cni.mac.as_deref());
    let aliases = if runtime.aliases.is_object() {
        &runtime.aliases[&name]
    } else {
        &runtime.aliases
    };
    let aliases: Option<Vec<String>> = decode(aliases)?;
    let aliases = aliases
        .iter()
        .flatten()
        .map(String::as_str)
        .chain(listed("NETD_ALIASES"));
    let addresses = runtime
        .ips
        .iter()
        .chain(&args.cni.ips)
        .map(String::as_str)
        .chain(listed("IP"));
    let ports = runtime.port_mappings.iter();
    let ports = ports.map(|port| port_mapping(&port.host_ip, port.host_port, port.container_port, &port.protocol));
    let service = argument("NETD_SERVICE")
        .or(service.as_deref())
        .filter(|name| !name.is_empty());
    Ok(AttachmentCreate {
        network: argument("NETD_NETWORK")
            .or(network.as_deref())
            .unwrap_or(&name)
            .parse()?,
        netns: container.netns.to_owned(),
        interface: container.interface.to_owned(),
        owner: owner.to_owned(),
        service: service.map(str::parse).transpose()?,
        addresses: fixed_addresses(addresses.map(address).collect::<Result<_, _>>()?, mac)?,
        aliases: names(&container.own_names(), aliases)?,
        ports: ports.collect::<Result<_, _>>()?,
    })
}
