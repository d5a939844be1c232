//! Chooses this node's addresses, as a pure function of the settings and the host's addresses.
//!
//! A node has three addresses, which are often the same:
//!
//! - the *advertised* address, at which other nodes reach its RPC and gossip ports;
//! - the *data path* address, to which they send tunnel packets;
//! - the *source* address of its own tunnel packets. Behind NAT, it differs from the data path address.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;
use model::{
    ApiError, Code,
    problem::{Cause, Problem},
};
use netd_config::{AddressName, Config};
use netd_rpc::{NamedDevice, NodeAddresses};

use super::NodeAddress;
use crate::host::LocalAddress;

/// Whether this is a container engine's or hypervisor's bridge. Other hosts cannot reach its addresses, so they are
/// used only on request.
fn is_local_bridge(interface: &str) -> bool {
    const NAMES: [&str; 2] = ["docker0", "docker_gwbridge"];
    const PREFIXES: [&str; 5] = ["br-", "virbr", "cni", "podman", "lxcbr"];
    NAMES.contains(&interface) || PREFIXES.iter().any(|prefix| interface.starts_with(prefix))
}

fn format_addresses(local: &[LocalAddress]) -> String {
    let all: Vec<String> = local
        .iter()
        .map(|entry| format!("{} ({})", entry.address, entry.interface))
        .collect();
    if all.is_empty() {
        "none".to_owned()
    } else {
        all.join(", ")
    }
}

fn host_has(local: &[LocalAddress], ip: IpAddr) -> bool {
    local.iter().any(|entry| entry.address == ip)
}

/// The local addresses that other nodes could use.
fn candidates(local: &[LocalAddress], ipv6: bool) -> impl Iterator<Item = &LocalAddress> {
    local
        .iter()
        .filter(move |entry| entry.address.is_ipv6() == ipv6 && !is_local_bridge(&entry.interface))
}

/// Whether to choose an IPv6 address automatically.
///
/// A new node chooses IPv6 if its manager uses it, or if it has nothing else. An existing node keeps its family
/// even while its address is gone: a new one usually follows, and the other family would reach no one.
fn prefers_ipv6(settings: &NodeAddress, local: &[LocalAddress]) -> bool {
    if candidates(local, true).next().is_none() {
        return false;
    }
    match (settings.advertise, settings.toward) {
        (Some(previous), _) => previous.is_ipv6(),
        _ if candidates(local, false).next().is_none() => true,
        (None, toward) => toward.is_some_and(|ip| ip.is_ipv6()),
    }
}

/// The first address of a device, IPv4 before IPv6.
pub(super) fn interface_address(local: &[LocalAddress], name: &str) -> Result<IpAddr, ApiError> {
    let mut addresses = local
        .iter()
        .filter(|entry| entry.interface == name)
        .map(|entry| entry.address);
    match addresses.clone().find(IpAddr::is_ipv4).or_else(|| addresses.next()) {
        Some(ip) => Ok(ip),
        None if name == "lo" => Ok(Ipv4Addr::LOCALHOST.into()),
        None => Err(ApiError::new(
            Code::Invalid,
            format!("{name:?} is no device of this host with an address"),
            format!("one of: {}", format_addresses(local)),
        )),
    }
}

/// Returns the addresses that may replace an automatically chosen one: those on the same device or subnet.
///
/// The previous network may have been a VPN, so moving to any other could expose the node's traffic.
fn addresses_on_same_network(settings: &NodeAddress, local: &[LocalAddress]) -> Result<Vec<LocalAddress>, ApiError> {
    let (Some(last), Some(device)) = (settings.advertise, &settings.interface) else {
        return Ok(local.to_vec());
    };

    // The subnet recognises a card that has got another name, or has joined a bridge.
    let subnet = IpNet::new_assert(last, if last.is_ipv4() { 24 } else { 64 });
    let same = Vec::from_iter(
        local
            .iter()
            .filter(|entry| entry.interface == *device || subnet.contains(&entry.address))
            .cloned(),
    );
    if same.is_empty() && !local.is_empty() {
        let message = format!(
            "{device} has lost this node's address {last}, and netd moves to no other network unasked; the host has {}",
            format_addresses(local)
        );
        return Err(ApiError::new(Code::Conflict, message, "netctl cluster advertise ADDR"));
    }
    Ok(same)
}

/// Chooses an address when none is configured. Errors suggest `flag` as the way to configure one.
fn choose_automatically(
    settings: &NodeAddress,
    local: &[LocalAddress],
    route_source: Option<IpAddr>,
    flag: &str,
    ipv6: bool,
) -> Result<IpAddr, ApiError> {
    let usable: Vec<&LocalAddress> = candidates(local, ipv6).collect();
    let is_usable = |ip: IpAddr| usable.iter().any(|entry| entry.address == ip);

    // Keep the previous address while the host has it.
    if let Some(ip) = settings.advertise.filter(|ip| is_usable(*ip)) {
        return Ok(ip);
    }

    match usable.as_slice() {
        [] => {
            let family = if ipv6 { "IPv6" } else { "IPv4" };
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "this host has no {family} address that others could use; it has: {}",
                    format_addresses(local)
                ),
                format!("use {flag} with an address that others reach"),
            )
            .because("wrong_state")
            .about("node", "self"));
        }
        [only] => return Ok(only.address),
        _ => {}
    }

    // Among several, prefer the one that routes to the manager, and then one on the previous device. Without a
    // manager, `route_source` says nothing about where other nodes are.
    if settings.toward.is_some()
        && let Some(ip) = route_source.filter(|ip| is_usable(*ip))
    {
        return Ok(ip);
    }
    if let Some(entry) = usable
        .iter()
        .find(|entry| settings.interface.as_ref() == Some(&entry.interface))
    {
        return Ok(entry.address);
    }

    let all: Vec<LocalAddress> = usable.into_iter().cloned().collect();
    Err(ApiError::new(
        Code::Ambiguous,
        format!("this host has several addresses: {}", format_addresses(&all)),
        all.iter()
            .map(|entry| format!("{flag} {}", entry.address))
            .collect::<Vec<_>>()
            .join("\n"),
    ))
}

/// Chooses the advertised address: the configured one, that of the data path, or an automatic one.
fn choose_advertised(
    settings: &NodeAddress,
    config: &Config,
    local: &[LocalAddress],
    route_source: Option<IpAddr>,
) -> Result<IpAddr, ApiError> {
    // A configured data path address doubles as the advertised one. On a node that has joined, the route to the
    // manager decides instead.
    let has_joined = settings.toward.is_some();
    let fallback = if has_joined {
        None
    } else {
        config.datapath.address.as_ref()
    };

    match config.cluster.advertise.as_ref().or(fallback) {
        Some(AddressName::Address(ip)) => Ok(*ip),
        Some(AddressName::Interface(name)) => interface_address(local, name),
        None => {
            let ipv6 = prefers_ipv6(settings, local);
            let eligible = addresses_on_same_network(settings, local)?;
            choose_automatically(settings, &eligible, route_source, "--advertise-addr", ipv6)
        }
    }
}

/// Chooses this node's current addresses. `route_source` is the kernel's source address towards the managers.
pub(super) fn choose(
    settings: &NodeAddress,
    config: &Config,
    local: &[LocalAddress],
    route_source: Option<IpAddr>,
) -> Result<NodeAddresses, ApiError> {
    let advertise = choose_advertised(settings, config, local, route_source)?;

    let data_path = match &config.datapath.address {
        Some(AddressName::Address(ip)) => *ip,
        Some(AddressName::Interface(name)) => in_tunnel_family(settings, local, interface_address(local, name)?),
        None => in_tunnel_family(settings, local, advertise),
    };

    let source = if host_has(local, data_path) {
        data_path
    } else if data_path.is_loopback() {
        source_of_lone_node(local, route_source)
    } else {
        source_behind_nat(settings, local, route_source, data_path.is_ipv6())?
    };

    let port = settings.port.unwrap_or(config.cluster.listen.port());
    let interface = local
        .iter()
        .find(|entry| entry.address == advertise)
        .map(|entry| entry.interface.clone());
    Ok(NodeAddresses {
        advertise,
        named_device: named_device(config, interface.as_ref().or(settings.interface.as_ref())),
        interface,
        rpc: SocketAddr::new(advertise, port),
        gossip: SocketAddr::new(advertise, config.cluster.gossip_port),
        data_path,
        source,
        problem: describe_lost_address(settings, local, advertise, data_path, source),
    })
}

/// Returns the device that the configuration implies for tunnels, or `None` if it implies none.
///
/// `holder` is the device that has the advertised address, or had it last.
pub(super) fn named_device(config: &Config, holder: Option<&String>) -> Option<NamedDevice> {
    match (&config.datapath.address, &config.cluster.advertise) {
        (Some(AddressName::Interface(name)), _) => Some(NamedDevice::DataPath(name.clone())),
        (None, Some(AddressName::Interface(name))) => Some(NamedDevice::Advertised(name.clone())),
        (None, _) => holder.cloned().map(NamedDevice::Holder),
        _ => None,
    }
}

/// Chooses the source address of a single-node cluster on loopback.
///
/// No tunnel leaves a node that advertises a loopback address. The source only selects the device whose MTU tasks get.
fn source_of_lone_node(local: &[LocalAddress], route_source: Option<IpAddr>) -> IpAddr {
    route_source
        .filter(|ip| host_has(local, *ip))
        .or_else(|| candidates(local, false).next().map(|entry| entry.address))
        .unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Explains an address that the host has lost, and proposes `source` in its place.
fn describe_lost_address(
    settings: &NodeAddress,
    local: &[LocalAddress],
    advertise: IpAddr,
    data_path: IpAddr,
    source: IpAddr,
) -> Option<Problem> {
    let is_lost = |ip: IpAddr| settings.held.contains(&ip) && !ip.is_loopback() && !host_has(local, ip);
    let (lost, flags) = match (is_lost(advertise), is_lost(data_path)) {
        (false, false) => return None,
        (false, true) => (data_path, format!("{advertise} --data-path-addr ADDR")),
        (true, _) if advertise == data_path => (advertise, source.to_string()),
        (true, _) => (advertise, "ADDR".to_owned()),
    };

    let message = format!(
        "this node advertises {lost}, which its host no longer has, so other nodes cannot reach it; the host has {}",
        format_addresses(local)
    );
    Some(Problem::new(message, format!("netctl cluster advertise {flags}")).caused_by(Cause::NodeAddress))
}

/// Replaces an address that the cluster's tunnels cannot use with one of the same device, if there is one.
fn in_tunnel_family(settings: &NodeAddress, local: &[LocalAddress], address: IpAddr) -> IpAddr {
    if settings.ipv6_tunnels.is_none_or(|ipv6| address.is_ipv6() == ipv6) {
        return address;
    }
    let Some(holder) = local.iter().find(|entry| entry.address == address) else {
        return address;
    };
    local
        .iter()
        .find(|entry| entry.interface == holder.interface && entry.address.is_ipv6() != address.is_ipv6())
        .map_or(address, |entry| entry.address)
}

/// Chooses the local source address when the advertised address is not on this host.
fn source_behind_nat(
    settings: &NodeAddress,
    local: &[LocalAddress],
    route_source: Option<IpAddr>,
    ipv6: bool,
) -> Result<IpAddr, ApiError> {
    match route_source {
        Some(ip) if ip.is_ipv6() == ipv6 && host_has(local, ip) => Ok(ip),
        _ => choose_automatically(settings, local, None, "--data-path-addr", ipv6),
    }
}
