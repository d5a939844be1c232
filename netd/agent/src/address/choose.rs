//! Chooses this node's addresses, as a pure function of the settings and the host's addresses.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;
use model::{ApiError, Code};
use netd_config::{AddressName, Config};
use netd_rpc::{NamedDevice, NodeAddresses};

use super::NodeAddress;
use crate::host::LocalAddress;

/// Whether this is a container engine's or hypervisor's bridge. Other hosts cannot reach its addresses, so they are
/// used only on request.
fn is_local_bridge(interface: &str) -> bool {
    const NAMES: [&str; 2] = ["docker0", "docker_gwbridge"];
    const PREFIXES: [&str; 5] = ["br-", "virbr", "cni", "podman", "lxcbr"];
    NAMES.contains(&interface) || PREFIXES.iter().any(|p| interface.starts_with(p))
}

fn format_addresses(local: &[LocalAddress]) -> String {
    let all: Vec<String> = local
        .iter()
        .map(|l| format!("{} ({})", l.address, l.interface))
        .collect();
    if all.is_empty() {
        "none".to_owned()
    } else {
        all.join(", ")
    }
}

/// The local addresses that other nodes could use.
fn candidates(local: &[LocalAddress], ipv6: bool) -> impl Iterator<Item = &LocalAddress> {
    let of_family = move |l: &&LocalAddress| l.address.is_ipv6() == ipv6 && !is_local_bridge(&l.interface);
    local.iter().filter(of_family)
}

/// Whether to choose an IPv6 address automatically. A new node chooses IPv6 if its manager uses it, or if it has nothing
/// else. An existing node keeps its family even while its address is gone: a new one usually follows, and the other
/// family would reach no one.
fn prefers_ipv6(addressing: &NodeAddress, local: &[LocalAddress]) -> bool {
    if candidates(local, true).next().is_none() {
        return false;
    }
    match (addressing.advertise, addressing.toward) {
        (Some(had), _) => had.is_ipv6(),
        _ if candidates(local, false).next().is_none() => true,
        (None, toward) => toward.is_some_and(|a| a.is_ipv6()),
    }
}

/// The first address of a device, IPv4 before IPv6.
pub(super) fn interface_address(local: &[LocalAddress], name: &str) -> Result<IpAddr, ApiError> {
    let mine = || local.iter().filter(|l| l.interface == name).map(|l| l.address);
    let found = mine().find(IpAddr::is_ipv4).or_else(|| mine().next());
    let found = found.or((name == "lo").then_some(Ipv4Addr::LOCALHOST.into()));
    found.ok_or_else(|| {
        ApiError::new(
            Code::Invalid,
            format!("{name:?} is no device of this host with an address"),
            format!("one of: {}", format_addresses(local)),
        )
    })
}

/// The addresses that may succeed an automatic one. Any other network may be less private than the last, such as a VPN.
fn on_same_network(addressing: &NodeAddress, local: &[LocalAddress]) -> Result<Vec<LocalAddress>, ApiError> {
    let (Some(last), Some(device)) = (addressing.advertise, &addressing.interface) else {
        return Ok(local.to_vec());
    };
    // The subnet recognises a card that has got another name, or has joined a bridge.
    let subnet = IpNet::new_assert(last, if last.is_ipv4() { 24 } else { 64 });
    let same = Vec::from_iter(
        local
            .iter()
            .filter(|l| l.interface == *device || subnet.contains(&l.address))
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

/// Chooses an address when none is configured.
fn choose_automatically(
    addressing: &NodeAddress,
    local: &[LocalAddress],
    route_source: Option<IpAddr>,
    flag: &str,
    ipv6: bool,
) -> Result<IpAddr, ApiError> {
    let usable: Vec<&LocalAddress> = candidates(local, ipv6).collect();
    let has = |a: IpAddr| usable.iter().any(|l| l.address == a);
    // Keep the previous address. If it is gone, prefer its interface.
    if let Some(a) = addressing.advertise.filter(|a| has(*a)) {
        return Ok(a);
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
        [one] => return Ok(one.address),
        _ => {}
    }
    if addressing.toward.is_some()
        && let Some(a) = route_source.filter(|a| has(*a))
    {
        return Ok(a);
    }
    if let Some(l) = usable
        .iter()
        .find(|l| addressing.interface.as_ref() == Some(&l.interface))
    {
        return Ok(l.address);
    }
    let all: Vec<LocalAddress> = usable.into_iter().cloned().collect();
    Err(ApiError::new(
        Code::Ambiguous,
        format!("this host has several addresses: {}", format_addresses(&all)),
        all.iter()
            .map(|l| format!("{flag} {}", l.address))
            .collect::<Vec<_>>()
            .join("\n"),
    ))
}

/// Chooses this node's current addresses. `route_source` is the kernel's source address towards the managers.
pub(super) fn choose(
    addressing: &NodeAddress,
    config: &Config,
    local: &[LocalAddress],
    route_source: Option<IpAddr>,
) -> Result<NodeAddresses, ApiError> {
    let ipv6 = prefers_ipv6(addressing, local);
    let advertise = match &config.cluster.advertise {
        Some(AddressName::Address(a)) => *a,
        Some(AddressName::Interface(name)) => interface_address(local, name)?,
        // A configured data-path address doubles as the advertised one, except on join, where the route to the manager
        // decides.
        None => match config.datapath.address.as_ref().filter(|_| addressing.toward.is_none()) {
            Some(AddressName::Address(a)) => *a,
            Some(AddressName::Interface(name)) => interface_address(local, name)?,
            None => choose_automatically(
                addressing,
                &on_same_network(addressing, local)?,
                route_source,
                "--advertise-addr",
                ipv6,
            )?,
        },
    };
    let is_local = |a: IpAddr| local.iter().any(|l| l.address == a);
    let data_path = match &config.datapath.address {
        Some(AddressName::Address(a)) => *a,
        Some(AddressName::Interface(name)) => in_tunnel_family(addressing, local, interface_address(local, name)?),
        None => in_tunnel_family(addressing, local, advertise),
    };
    let source = if is_local(data_path) {
        data_path
    } else if data_path.is_loopback() {
        source_of_lone_node(local, route_source)
    } else {
        source_behind_nat(addressing, local, route_source, data_path.is_ipv6())?
    };
    let port = addressing.port.unwrap_or(config.cluster.listen.port());
    let interface = local
        .iter()
        .find(|l| l.address == advertise)
        .map(|l| l.interface.clone());
    Ok(NodeAddresses {
        advertise,
        named_device: named_device(config, interface.as_ref().or(addressing.interface.as_ref())),
        interface,
        rpc: SocketAddr::new(advertise, port),
        gossip: SocketAddr::new(advertise, config.cluster.gossip_port),
        data_path,
        source,

        problem: lost_address(addressing, local, advertise, data_path, source),
    })
}

/// `holder` is the device that has the advertised address, or had it last.
pub(super) fn named_device(config: &Config, holder: Option<&String>) -> Option<NamedDevice> {
    match (&config.datapath.address, &config.cluster.advertise) {
        (Some(AddressName::Interface(name)), _) => Some(NamedDevice::DataPath(name.clone())),
        (None, Some(AddressName::Interface(name))) => Some(NamedDevice::Advertised(name.clone())),
        (None, _) => holder.cloned().map(NamedDevice::Holder),
        _ => None,
    }
}

/// No tunnel leaves a node that advertises a loopback address. The source only selects the device whose MTU tasks get.
fn source_of_lone_node(local: &[LocalAddress], route_source: Option<IpAddr>) -> IpAddr {
    let routed = route_source.filter(|a| local.iter().any(|l| l.address == *a));
    let any = || candidates(local, false).next().map(|l| l.address);
    routed.or_else(any).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Explains an address that the host has lost, and proposes `source` in its place.
fn lost_address(
    addressing: &NodeAddress,
    local: &[LocalAddress],
    advertise: IpAddr,
    data_path: IpAddr,
    source: IpAddr,
) -> Option<String> {
    let is_lost = |a: IpAddr| addressing.held.contains(&a) && !a.is_loopback() && local.iter().all(|l| l.address != a);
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
    Some(model::hint::inline(
        &message,
        &format!("netctl cluster advertise {flags}"),
    ))
}

/// Replaces an address that the cluster's tunnels cannot use with one of the same device, if there is one.
fn in_tunnel_family(addressing: &NodeAddress, local: &[LocalAddress], address: IpAddr) -> IpAddr {
    let usable = |a: IpAddr| addressing.ipv6_tunnels.is_none_or(|ipv6| a.is_ipv6() == ipv6);
    let holder = local.iter().find(|l| l.address == address && !usable(address));
    let sibling = holder.and_then(|h| local.iter().find(|l| l.interface == h.interface && usable(l.address)));
    sibling.map_or(address, |l| l.address)
}

/// Chooses the local source address when the advertised address is not on this host.
fn source_behind_nat(
    addressing: &NodeAddress,
    local: &[LocalAddress],
    route_source: Option<IpAddr>,
    ipv6: bool,
) -> Result<IpAddr, ApiError> {
    let mine = |a: &IpAddr| a.is_ipv6() == ipv6 && local.iter().any(|l| l.address == *a);
    match route_source.filter(mine) {
        Some(a) => Ok(a),
        None => choose_automatically(addressing, local, None, "--data-path-addr", ipv6),
    }
}
