//! Turns a CNI ADD call into a request to attach the container to one of netd's networks.
//!
//! Settings come from the network's JSON configuration, from the `runtimeConfig` that the runtime adds to it,
//! and from the variable `CNI_ARGS`. An argument overrides the configuration's network or service, and adds
//! to its addresses and aliases.

use std::collections::BTreeMap;

use model::{ApiError, Name, api::AttachmentCreate};
use serde::Deserialize;
use serde_json::Value;

use crate::input::{address, collect_names, decode, fixed_addresses, invalid, port_mapping, split_list};

const NETD_KEYS: [&str; 3] = ["network", "service", "socket"];
const STANDARD_KEYS: [&str; 8] = [
    "cniVersion",
    "cniVersions",
    "name",
    "type",
    "capabilities",
    "runtimeConfig",
    "args",
    "prevResult",
];
const NETD_ARGUMENTS: [&str; 3] = ["NETD_NETWORK", "NETD_SERVICE", "NETD_ALIASES"];

/// The container to attach, as the `CNI_*` variables describe it.
pub(super) struct Container<'a> {
    pub(super) id: &'a str,
    pub(super) netns: &'a str,
    pub(super) interface: &'a str,
    pub(super) arguments: BTreeMap<String, &'a str>,
}

impl Container<'_> {
    fn argument(&self, key: &str) -> Option<&str> {
        self.arguments.get(key).copied()
    }

    /// Returns the items of a comma-separated argument.
    fn list_argument(&self, key: &str) -> impl Iterator<Item = &str> {
        split_list(self.argument(key).unwrap_or_default())
    }

    /// Returns the names under which the container resolves without any alias.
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

/// Parses the `KEY=VALUE;KEY=VALUE` arguments, and refuses an unknown one that is meant for netd.
///
/// `ctr` empties `CNI_ARGS` but passes other variables on, so `NETD_CNI_ARGS` adds to it.
pub(super) fn parse_arguments(environment: &BTreeMap<String, String>) -> Result<BTreeMap<String, &str>, ApiError> {
    let mut arguments = BTreeMap::new();
    for variable in ["CNI_ARGS", "NETD_CNI_ARGS"] {
        let pairs = environment.get(variable).into_iter().flat_map(|text| text.split(';'));
        for pair in pairs.filter(|pair| !pair.trim().is_empty()) {
            let (key, value) = pair.split_once('=').ok_or_else(|| unknown_argument(variable, pair))?;
            let key = key.trim().to_ascii_uppercase();
            let is_for_netd = key.starts_with("NETD_") || variable == "NETD_CNI_ARGS";
            if is_for_netd && key != "IP" && !NETD_ARGUMENTS.contains(&key.as_str()) {
                return Err(unknown_argument(variable, pair));
            }
            arguments.insert(key, value.trim().trim_matches(['"', '\'']));
        }
    }
    Ok(arguments)
}

fn unknown_argument(variable: &str, pair: &str) -> ApiError {
    let hint = format!("KEY=VALUE;KEY=VALUE with IP, {}", NETD_ARGUMENTS.join(", "));
    invalid(format!("{variable} has the unknown argument {pair:?}"), hint)
}

/// Refuses a key that would have no effect. Those with a domain belong to the runtime.
pub(super) fn check_keys(config: &Value) -> Result<(), ApiError> {
    for (key, value) in config.as_object().into_iter().flatten() {
        let is_known = NETD_KEYS.iter().chain(&STANDARD_KEYS).any(|known| known == key) || key.contains('.');
        if !is_known && value.as_object().is_none_or(|fields| !fields.is_empty()) {
            let hint = format!(
                "remove it: netd's network decides addresses, routes and DNS. The keys are {}",
                NETD_KEYS.join(", ")
            );
            return Err(invalid(format!("netd-cni does not support \"{key}\": {value}"), hint));
        }
    }
    Ok(())
}

/// Returns the name of netd's network, which defaults to the name of the CNI configuration.
pub(super) fn network_name(config: &Value) -> Result<Name, ApiError> {
    let Config { name, network, .. } = decode(config)?;
    Ok(network.unwrap_or(name).parse()?)
}

/// Builds the request for netd. `owner` names the CNI network, so that GC can find its attachments.
pub(super) fn build_request(
    owner: &str,
    container: &Container<'_>,
    config: &Value,
) -> Result<AttachmentCreate, ApiError> {
    let Config {
        name,
        network,
        service,
        runtime_config: runtime,
        args,
    } = decode(config)?;
    let mac = container
        .argument("MAC")
        .or(runtime.mac.as_deref())
        .or(args.cni.mac.as_deref());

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
        .chain(container.list_argument("NETD_ALIASES"));

    let addresses = runtime
        .ips
        .iter()
        .chain(&args.cni.ips)
        .map(String::as_str)
        .chain(container.list_argument("IP"));
    let ports = runtime.port_mappings.iter();
    let ports = ports.map(|port| port_mapping(&port.host_ip, port.host_port, port.container_port, &port.protocol));
    let service = container
        .argument("NETD_SERVICE")
        .or(service.as_deref())
        .filter(|name| !name.is_empty());

    Ok(AttachmentCreate {
        network: container
            .argument("NETD_NETWORK")
            .or(network.as_deref())
            .unwrap_or(&name)
            .parse()?,
        netns: container.netns.to_owned(),
        interface: container.interface.to_owned(),
        owner: owner.to_owned(),
        service: service.map(str::parse).transpose()?,
        addresses: fixed_addresses(addresses.map(address).collect::<Result<_, _>>()?, mac)?,
        aliases: collect_names(&container.own_names(), aliases)?,
        ports: ports.collect::<Result<_, _>>()?,
    })
}
