//! Adapts a Compose project's single-host networking to a cluster.
//!
//! Bridges become overlay networks, links and container names become aliases, fixed addresses become a label,
//! and `network_mode` becomes a network. `notes` collects a line for the user wherever the effect differs.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::namespace::{Namespace, is_predefined};
use crate::ports::unbracket;
use crate::tree::{entries, entries_mut, is_empty, items, items_mut, push, scalar_to_string, text};

/// The smallest range for automatic addresses has four of them.
const MAX_RANGE_PREFIX_LEN: u8 = 30;

/// Rewrites the networks, and each service's use of them, into the form of a stack file.
pub(super) fn rewrite(document: &mut Value, notes: &mut Vec<String>) -> Result<()> {
    let original = document.clone();
    for (key, network) in entries_mut(document, "networks").filter(|(_, network)| network["external"] != true) {
        bridge_to_overlay(key, network, notes);
        let fixed = entries(&original["services"]).map(|(_, service)| &service["networks"][key]["ipv4_address"]);
        let fixed = Vec::from_iter(fixed.filter_map(|address| text(address).parse().ok()));
        items_mut(&mut network["ipam"], "config").for_each(|pool| exclude_fixed_addresses(pool, &fixed));
    }

    let mut networks = document["networks"].take();
    for (key, service) in entries_mut(document, "services") {
        add_aliases(&original, key, service);
        label_fixed_addresses(&networks, service)
            .and_then(|()| rewrite_network_mode(&mut networks, key, service, notes))
            .and_then(|()| rewrite_ports(key, service, notes))
            .map_err(|e| e.context(format!("service {key}")))?;
    }
    document["networks"] = networks;
    Ok(())
}

/// Replaces the dots in networks' names with hyphens, because the name of an overlay is one DNS label.
pub(super) fn replace_dots(document: &mut Value, stack: &str, notes: &mut Vec<String>) -> Result<()> {
    let original = document.clone();
    let namespace = Namespace {
        stack,
        document: &original,
    };

    let names = || entries(&original["networks"]).map(|(key, network)| (key, namespace.name(key, network)));
    for (network, name) in names().filter(|(_, name)| name.contains('.')) {
        let label = name.replace('.', "-");
        if let Some((other, _)) = names().find(|(_, other)| *other != name && other.replace('.', "-") == label) {
            refuse!("the networks {network} and {other} would both be named {label}; rename one");
        }

        notes.push(format!("the network {name} is named {label}"));
        document["networks"][network]["name"] = label.into();
        add_qualified_aliases(document, network, &name);
    }
    Ok(())
}

/// Keeps `SERVICE.NETWORK` resolving under a renamed network's old name, as it does in Docker.
fn add_qualified_aliases(document: &mut Value, network: &str, old_name: &str) {
    for (key, service) in entries_mut(document, "services") {
        let hosts = [Some(key.as_str()), service["container_name"].as_str()];
        let aliases = Vec::from_iter(hosts.iter().flatten().map(|host| json!(format!("{host}.{old_name}"))));
        let Some(attachment) = service["networks"].get_mut(network) else {
            continue;
        };
        for alias in aliases {
            if !items(&attachment["aliases"]).contains(&alias) {
                push(&mut attachment["aliases"], alias);
            }
        }
    }
}

fn bridge_to_overlay(key: &str, network: &mut Value, notes: &mut Vec<String>) {
    if !matches!(text(&network["driver"]), "" | "bridge") {
        return;
    }

    network["driver"] = "overlay".into();
    // Any container can join a bridge.
    network["attachable"] = true.into();
    if let Some(options) = network["driver_opts"].as_object_mut() {
        let is_supported = |name: &str| name == "encrypted" || name.starts_with("com.docker.network.driver.");
        let unsupported = options.keys().filter(|name| !is_supported(name));
        notes.extend(unsupported.map(|name| format!("networks.{key}.driver_opts.{name} has no effect")));
        options.retain(|name, _| is_supported(name));
    }
}

/// Limits automatic addresses to the largest range without a fixed address. Otherwise a service that starts
/// early could get the fixed address of a later one.
fn exclude_fixed_addresses(pool: &mut Value, fixed: &[Ipv4Addr]) {
    let Ok(subnet) = text(&pool["subnet"]).parse::<Ipv4Net>() else {
        return;
    };
    let is_free = |range: &Ipv4Net| !fixed.iter().any(|address| range.contains(address));
    if is_empty(&pool["ip_range"]) && !is_free(&subnet) {
        let mut ranges = (subnet.prefix_len()..=MAX_RANGE_PREFIX_LEN)
            .flat_map(|length| subnet.subnets(length))
            .flatten();
        pool["ip_range"] = ranges.find(is_free).map(|range| range.to_string()).into();
    }
}

/// Adds the service's `container_name` as an alias, and each name under which a peer links to it
/// (`KEY:ALIAS`).
fn add_aliases(document: &Value, key: &str, service: &mut Value) {
    let original = &document["services"][key];
    for (network, attachment) in entries_mut(service, "networks") {
        if is_predefined(text(&document["networks"][network]["name"])) {
            continue;
        }

        let peers = entries(&document["services"]).filter(|(_, peer)| peer["networks"].get(network).is_some());
        let links = peers.flat_map(|(_, peer)| items(&peer["links"]));
        let links = links.filter_map(|link| text(link).strip_prefix(key)?.strip_prefix(':'));
        for alias in links.chain(original["container_name"].as_str()) {
            if alias != key && items(&attachment["aliases"]).iter().all(|known| known != alias) {
                push(&mut attachment["aliases"], alias);
            }
        }
    }
}

/// Checks that the service's fixed addresses lie in their networks, and lists them in the label `netd.ip`.
fn label_fixed_addresses(networks: &Value, service: &mut Value) -> Result<()> {
    let mut fixed = Vec::new();
    for (key, attachment) in entries(&service["networks"]) {
        let pools = items(&networks[key]["ipam"]["config"]).iter();
        let subnets: Vec<IpNet> = pools.filter_map(|pool| text(&pool["subnet"]).parse().ok()).collect();
        // The file does not list the subnets of an external network, so its addresses cannot be checked here.
        let fits = |ip: IpAddr| networks[key]["external"] == true || subnets.iter().any(|net| net.contains(&ip));
        for address in ["ipv4_address", "ipv6_address"]
            .iter()
            .filter_map(|kind| attachment[kind].as_str())
        {
            if !address.parse().is_ok_and(fits) {
                refuse!("{address} is in no subnet of the network {key}; list its subnet under ipam.config");
            }
            fixed.push(address);
        }
    }

    if !fixed.is_empty() {
        service["deploy"]["labels"]["netd.ip"] = fixed.join(",").into();
    }
    Ok(())
}

/// Replaces the service's networks with one that stands for its `network_mode`, and adds that to `networks`.
fn rewrite_network_mode(networks: &mut Value, key: &str, service: &mut Value, notes: &mut Vec<String>) -> Result<()> {
    let mode = scalar_to_string(&service["network_mode"]);
    let definition = match mode.as_str() {
        "" => return Ok(()),
        // Every container needs a network, so this one gets an internal network of its own.
        "none" => json!({"name": service["name"], "internal": true}),
        "default" => json!({"name": "bridge", "external": true}),
        name => json!({"name": name, "external": true}),
    };
    if matches!(mode.as_str(), "host" | "none") {
        let removed_ports = service["ports"].take();
        if !is_empty(&removed_ports) {
            notes.push(format!("services.{key}.ports has no effect with network_mode: {mode}"));
        }
    }

    // The space keeps this key apart from the networks that a file can refer to.
    let network = format!("of {key}");
    service["networks"] = json!({&network: null});
    networks[network] = definition;
    Ok(())
}

/// Normalizes each port to one published number and at most one specific address.
fn rewrite_ports(key: &str, service: &mut Value, notes: &mut Vec<String>) -> Result<()> {
    for port in items_mut(service, "ports") {
        let published = scalar_to_string(&port["published"]);
        // Docker takes any free port of a range, for each replica. Here all replicas share one.
        let first = published.split('-').next().unwrap_or_default();
        if first != published {
            notes.push(format!(
                "services.{key}.ports: of {published}, only {first} is published"
            ));
        }
        port["published"] = match first.parse::<u16>() {
            Err(_) if !first.is_empty() => refuse!("ports: {published:?} is not a port from 0 to 65535"),
            Ok(0) | Err(_) => Value::Null,
            Ok(number) => number.into(),
        };

        let address = unbracket(text(&port["host_ip"]));
        port["host_ip"] = match address.parse::<IpAddr>() {
            Err(_) if !address.is_empty() => refuse!("ports: {address:?} is not an IP address"),
            Ok(ip) if !ip.is_unspecified() => ip.to_string().into(),
            _ => Value::Null,
        };
    }

    // 0.0.0.0 and [::] have become the same port.
    if let Some(Value::Array(ports)) = service.get_mut("ports") {
        let mut distinct = BTreeSet::new();
        ports.retain(|port| distinct.insert(port.to_string()));
    }
    Ok(())
}

/// Adds the address families to the networks' create requests.
pub(super) fn complete(namespace: Namespace, bodies: &mut [Value]) {
    for (key, network) in entries(&namespace.document["networks"]) {
        let name = namespace.name(key, network);
        if let Some(body) = bodies.iter_mut().find(|body| body["Name"] == name) {
            body["EnableIPv4"] = (network["enable_ipv4"] != false).into();
            body["EnableIPv6"] = (network["enable_ipv6"] == true).into();
        }
    }
}
