//! Chooses this node's addresses, as a pure function of the settings and the host's addresses.

use std::net::{IpAddr, SocketAddr};

use model::{ApiError, Code};
use netd_config::{AddressName, Config};
use netd_rpc::NodeAddresses;

use super::NodeAddress;
use crate::host::LocalAddress;

/// Whether this is a container engine's or hypervisor's bridge. Other hosts cannot reach its addresses, so they are
/// used only on request.
fn inward(interface: &str) -> bool {
    const NAMES: [&str; 2] = ["docker0", "docker_gwbridge"];
    const PREFIXES: [&str; 5] = ["br-", "virbr", "cni", "podman", "lxcbr"];
    NAMES.contains(&interface) || PREFIXES.iter().any(|p| interface.starts_with(p))
}

fn listed(here: &[LocalAddress]) -> String {
    let all: Vec<String> = here
        .iter()
        .map(|l| format!("{} ({})", l.address, l.interface))
        .collect();
    match all.is_empty() {
        true => "none".to_owned(),
        false => all.join(", "),
    }
}

/// The local addresses that other nodes could use.
fn fits(here: &[LocalAddress], six: bool) -> impl Iterator<Item = &LocalAddress> {
    let of_family = move |l: &&LocalAddress| l.address.is_ipv6() == six && !inward(&l.interface);
    here.iter().filter(of_family)
}

/// Whether to choose an IPv6 address automatically. A new node chooses IPv6 if its manager uses it, or if it has nothing
/// else. An existing node keeps its family even while its address is gone: a new one usually follows, and the other
/// family would reach no one.
fn takes_six(addressing: &NodeAddress, here: &[LocalAddress]) -> bool {
    if fits(here, true).next().is_none() {
        return false;
    }
    match (addressing.advertise, addressing.toward) {
        (Some(had), _) => had.is_ipv6(),
        _ if fits(here, false).next().is_none() => true,
        (None, toward) => toward.is_some_and(|a| a.is_ipv6()),
    }
}

/// The first address of a device, IPv4 before IPv6.
pub(super) fn of_interface(here: &[LocalAddress], name: &str) -> Result<IpAddr, ApiError> {
    let mine = || here.iter().filter(|l| l.interface == name).map(|l| l.address);
    let found = mine().find(IpAddr::is_ipv4).or_else(|| mine().next());
    found.ok_or_else(|| {
        ApiError::new(
            Code::Invalid,
            format!("{name:?} is no device of this host with an address"),
            format!("one of: {}", listed(here)),
        )
    })
}

/// Chooses an address when none is configured.
fn by_itself(
    addressing: &NodeAddress,
    here: &[LocalAddress],
    way: Option<IpAddr>,
    flag: &str,
    six: bool,
) -> Result<IpAddr, ApiError> {
    let fit: Vec<&LocalAddress> = fits(here, six).collect();
    let has = |a: IpAddr| fit.iter().any(|l| l.address == a);
    // Keep the previous address. If it is gone, prefer its interface.
    if let Some(a) = addressing.advertise.filter(|a| has(*a)) {
        return Ok(a);
    }
    match fit.as_slice() {
        [] => {
            let family = if six { "IPv6" } else { "IPv4" };
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "this host has no {family} address that others could use; it has: {}",
                    listed(here)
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
        && let Some(a) = way.filter(|a| has(*a))
    {
        return Ok(a);
    }
    if let Some(l) = fit.iter().find(|l| addressing.interface.as_ref() == Some(&l.interface)) {
        return Ok(l.address);
    }
    let all: Vec<LocalAddress> = fit.into_iter().cloned().collect();
    Err(ApiError::new(
        Code::Ambiguous,
        format!("this host has several addresses: {}", listed(&all)),
        all.iter()
            .map(|l| format!("{flag} {}", l.address))
            .collect::<Vec<_>>()
            .join("\n"),
    ))
}

/// Chooses this node's current addresses. `way` is the kernel's source address towards the managers.
pub(super) fn choose(
    addressing: &NodeAddress,
    config: &Config,
    here: &[LocalAddress],
    way: Option<IpAddr>,
) -> Result<NodeAddresses, ApiError> {
    let six = takes_six(addressing, here);
    let advertise = match &config.cluster.advertise {
        Some(AddressName::Address(a)) => *a,
        Some(AddressName::Interface(name)) => of_interface(here, name)?,
        // A configured data-path address doubles as the advertised one, except on join, where the route to the manager
        // decides.
        None => match config.datapath.address.as_ref().filter(|_| addressing.toward.is_none()) {
            Some(AddressName::Address(a)) => *a,
            Some(AddressName::Interface(name)) => of_interface(here, name)?,
            None => by_itself(addressing, here, way, "--advertise-addr", six)?,
        },
    };
    let is_here = |a: IpAddr| here.iter().any(|l| l.address == a);
    let data_path = match &config.datapath.address {
        Some(AddressName::Address(a)) => *a,
        Some(AddressName::Interface(name)) => in_tunnel_family(addressing, here, of_interface(here, name)?),
        None => in_tunnel_family(addressing, here, advertise),
    };
    let source = match is_here(data_path) {
        true => data_path,
        false => behind_nat(addressing, here, way, data_path.is_ipv6())?,
    };
    let port = addressing.port.unwrap_or(config.cluster.listen.port());
    Ok(NodeAddresses {
        advertise,
        interface: here
            .iter()
            .find(|l| l.address == advertise)
            .map(|l| l.interface.clone()),
        rpc: SocketAddr::new(advertise, port),
        gossip: SocketAddr::new(advertise, config.cluster.gossip_port),
        data_path,
        source,
    })
}

/// Replaces an address that the cluster's tunnels cannot use with one of the same device, if there is one.
fn in_tunnel_family(addressing: &NodeAddress, here: &[LocalAddress], address: IpAddr) -> IpAddr {
    let usable = |a: IpAddr| addressing.ipv6_tunnels.is_none_or(|six| a.is_ipv6() == six);
    let holder = here.iter().find(|l| l.address == address && !usable(address));
    let sibling = holder.and_then(|h| here.iter().find(|l| l.interface == h.interface && usable(l.address)));
    sibling.map_or(address, |l| l.address)
}

/// Chooses the local source address when the advertised address is not on this host.
fn behind_nat(
    addressing: &NodeAddress,
    here: &[LocalAddress],
    way: Option<IpAddr>,
    six: bool,
) -> Result<IpAddr, ApiError> {
    let mine = |a: &IpAddr| a.is_ipv6() == six && here.iter().any(|l| l.address == *a);
    match way.filter(mine) {
        Some(a) => Ok(a),
        None => by_itself(addressing, here, None, "--data-path-addr", six),
    }
}
