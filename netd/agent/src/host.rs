//! Reads the host's addresses, underlay MTU, uplinks and kernel capabilities.
//!
//! The *underlay* is the host's network, which carries the VXLAN tunnel between nodes. The reconciler calls
//! [`read_host`] before it programs the kernel. The other functions serve the choice of addresses and subnets.
//! They block on netlink.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::OnceLock,
};

use ipnet::IpNet;
use kernel::rtnl::{Address, Link, PolicyRule, Route, RouteKind, Rtnl, RtnlError};
use netd_rpc::NamedDevice;
use overlay::names::is_netd_device;

/// A documentation address (RFC 5737). A route lookup for it yields the default route's source address, without sending
/// anything.
pub(crate) const PROBE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// The same for IPv6 (RFC 3849).
pub(crate) const PROBE_ADDRESS6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

const ETHERNET_MTU: u32 = 1500;
/// `RT_TABLE_LOCAL` and `RTPROT_KERNEL` of linux/rtnetlink.h.
const TABLE_LOCAL: u32 = 255;
const RTPROT_KERNEL: u8 = 2;

/// Whether the kernel has IPv6. Constant until reboot.
pub fn has_ipv6() -> bool {
    static HAS_IPV6: OnceLock<bool> = OnceLock::new();
    *HAS_IPV6.get_or_init(|| kernel::fabric::abilities().ipv6)
}

/// Lists the addresses at which others may reach this host, in the kernel's order.
pub fn local_addresses() -> Result<Vec<LocalAddress>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    let links = rtnl.links()?;
    let assigned = rtnl.addresses()?;
    let usable = addresses(&links, &assigned);
    Ok(assigned
        .iter()
        .filter(|entry| !entry.tentative && !entry.net.addr().is_loopback() && usable.contains(&entry.net.addr()))
        .filter_map(|entry| {
            let link = links.iter().find(|link| link.index == entry.index)?;
            Some(LocalAddress {
                interface: link.name.clone(),
                address: entry.net.addr(),
            })
        })
        .collect())
}

/// Whether this host holds `address` as a floating address. `false` if the kernel cannot be asked.
pub(crate) fn holds_floating(address: IpAddr) -> bool {
    let floating = Rtnl::open().and_then(|mut rtnl| rtnl.floating_addresses());
    floating.is_ok_and(|floating| floating.iter().any(|entry| entry.net.addr() == address))
}

/// Returns the source address that the kernel would use for packets to `to`. Nothing is sent.
pub fn source_towards(to: IpAddr) -> Option<IpAddr> {
    let route = Rtnl::open().and_then(|mut rtnl| rtnl.route_to(to)).ok()?;
    route.source.filter(|source| !source.is_loopback())
}

/// All local addresses, including 127.0.0.1. Omits tentative ones (RFC 4862 5.4); the kernel sends an event when they
/// become valid.
fn addresses(links: &[Link], assigned: &[Address]) -> BTreeSet<IpAddr> {
    addresses_by_device(links, assigned).into_values().flatten().collect()
}

/// Rules out link-local addresses, IPv6 multicast, and all loopback addresses except 127.0.0.1.
fn is_usable_address(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_link_local() && (!ip.is_loopback() || ip == Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local() && !ip.is_multicast(),
    }
}

/// Whether a subnet is neither link-local nor multicast.
fn is_routable(subnet: &IpNet) -> bool {
    match subnet.network() {
        IpAddr::V4(ip) => !ip.is_link_local() && !ip.is_multicast(),
        IpAddr::V6(ip) => !ip.is_unicast_link_local() && !ip.is_multicast(),
    }
}

/// [`addresses`] by device.
fn addresses_by_device(links: &[Link], assigned: &[Address]) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let by_index: BTreeMap<u32, &Link> = links.iter().map(|link| (link.index, link)).collect();
    let mut by_device: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
    for entry in assigned {
        let Some(link) = by_index.get(&entry.index) else {
            continue;
        };
        let ip = entry.net.addr();
        if !entry.tentative && !is_netd_device(&link.name) && is_usable_address(ip) {
            by_device.entry(link.name.clone()).or_default().insert(ip);
        }
    }
    by_device
}

/// Lists the destinations that belong to this host only by a `local` route, each with its device. Google Cloud's
/// load balancers use such routes.
pub fn local_routes() -> Result<BTreeMap<IpNet, String>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    Ok(local_routes_among(&rtnl.links()?, &rtnl.routes_of_any_kind()?))
}

fn local_routes_among(links: &[Link], routes: &[Route]) -> BTreeMap<IpNet, String> {
    // The kernel's own routes repeat the addresses. Other tables serve transparent proxies, for marked packets alone.
    let added = routes.iter().filter(|route| {
        route.kind == RouteKind::Local && route.table == TABLE_LOCAL && route.protocol != RTPROT_KERNEL
    });
    let usable = added.filter(|route| !route.to.addr().is_unspecified() && !route.to.addr().is_loopback());
    usable
        .filter_map(|route| {
            Some((
                route.to,
                links.iter().find(|link| link.index == route.index)?.name.clone(),
            ))
        })
        .collect()
}

/// A snapshot of the host's network configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// See [`addresses`].
    pub addresses: BTreeSet<IpAddr>,
    /// Addresses by device.
    pub devices: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The floating addresses that this host holds, by device. The other fields omit them.
    pub floating: BTreeMap<String, BTreeSet<IpAddr>>,
    /// See [`local_routes`].
    pub local_routes: BTreeMap<IpNet, String>,
    /// The device with the data-path address, and its MTU in bytes.
    pub underlay: Option<(String, u32)>,
    /// Devices of default routes, and the underlay's.
    pub uplinks: BTreeSet<String>,
    /// Devices that packets for tasks may come by, see [`ingress_devices`].
    pub ingress_devices: BTreeSet<String>,
    /// Index of every device that can receive for a local address, but loopback and ours.
    pub netdevs: BTreeSet<u32>,
    /// Index of every device that is up and has no Ethernet headers, such as tun and WireGuard.
    pub l3_devices: BTreeSet<u32>,
    pub bridges: BTreeSet<String>,
}

/// Devices on which packets for tasks may arrive: all with an address or a route, except loopback and ours. Replies may
/// arrive on a device without a default route, and an unnumbered one (as for BGP) has only routes.
fn ingress_devices(links: &[Link], assigned: &[Address], routes: &[Route]) -> BTreeSet<String> {
    let loopbacks: BTreeSet<&str> = links
        .iter()
        .filter(|link| link.loopback)
        .map(|link| link.name.as_str())
        .collect();
    let mut names: BTreeSet<String> = addresses_by_device(links, assigned).into_keys().collect();

    let routed: BTreeSet<u32> = routes
        .iter()
        .filter(|route| is_routable(&route.to))
        .map(|route| route.index)
        .collect();
    let routed_links = links
        .iter()
        .filter(|link| routed.contains(&link.index) && !is_netd_device(&link.name));
    names.extend(routed_links.map(|link| link.name.clone()));
    names.retain(|name| !loopbacks.contains(name.as_str()));
    names
}

/// Reads the host's devices, addresses and routes. `vtep` is the local address of the VXLAN tunnel.
pub fn read_host(rtnl: &mut Rtnl, vtep: IpAddr) -> Result<Host, RtnlError> {
    let links = rtnl.links()?;
    let assigned = rtnl.addresses()?;
    let by_index: BTreeMap<u32, &Link> = links.iter().map(|link| (link.index, link)).collect();
    let underlay = assigned
        .iter()
        .find(|entry| entry.net.addr() == vtep)
        .and_then(|entry| by_index.get(&entry.index));

    let mut routes = rtnl.routes_of_any_kind()?;
    let local_routes = local_routes_among(&links, &routes);
    routes.retain(|route| route.kind == RouteKind::Unicast);
    let defaults = routes.iter().filter(|route| route.is_default());
    let mut uplinks: BTreeSet<String> = defaults
        .filter_map(|route| Some(by_index.get(&route.index)?.name.clone()))
        .collect();
    uplinks.extend(underlay.filter(|link| !link.loopback).map(|link| link.name.clone()));

    let with_address: BTreeSet<u32> = assigned.iter().map(|entry| entry.index).collect();
    let netdevs = links
        .iter()
        .filter(|link| !link.loopback && !is_netd_device(&link.name) && link.up && with_address.contains(&link.index))
        .map(|link| link.index)
        .collect();

    Ok(Host {
        addresses: addresses(&links, &assigned),
        devices: addresses_by_device(&links, &assigned),
        floating: addresses_by_device(&links, &rtnl.floating_addresses()?),
        local_routes,
        // A lone host without a network has only its loopback. Its tasks must fit the link that comes later.
        underlay: underlay.map(|link| {
            (
                link.name.clone(),
                if vtep.is_loopback() { ETHERNET_MTU } else { link.mtu },
            )
        }),
        ingress_devices: ingress_devices(&links, &assigned, &routes),
        uplinks,
        netdevs,
        bridges: links
            .iter()
            .filter(|link| link.kind.as_deref() == Some("bridge"))
            .map(|link| link.name.clone())
            .collect(),
        l3_devices: links
            .iter()
            .filter(|link| link.up && link.mac.is_none())
            .map(|link| link.index)
            .collect(),
    })
}

/// Returns the device to which the unencrypted tunnel must be bound, or `None` if it may use any.
///
/// A missing device is still returned, because that is exactly when packets would leave by another one.
pub fn tunnel_device(
    rtnl: &mut Rtnl,
    named: &NamedDevice,
    peers: impl Iterator<Item = IpAddr>,
) -> Result<Option<String>, RtnlError> {
    let (NamedDevice::DataPath(name) | NamedDevice::Advertised(name) | NamedDevice::Holder(name)) = named;
    let link = rtnl.link(name)?;
    let link = link.as_ref();
    let must_bind = match named {
        NamedDevice::DataPath(_) => link.is_none_or(carries_packets),
        // The name of a card only selects an address, and some peers may lie behind another card.
        NamedDevice::Advertised(_) => link.is_none_or(is_vpn),
        NamedDevice::Holder(_) => link.is_none_or(is_vpn) && are_peers_behind_vpn(link, &rtnl.routes()?, peers),
    };
    Ok(must_bind.then(|| name.clone()))
}

/// Whether the user has named a VPN's device for the tunnel. A missing device counts, since the tunnel stays bound to it.
///
/// A device that merely holds the advertised address does not count, because routes decide whether it binds the tunnel.
pub fn is_named_vpn(rtnl: &mut Rtnl, named: Option<&NamedDevice>) -> Result<bool, RtnlError> {
    let Some(NamedDevice::DataPath(name) | NamedDevice::Advertised(name)) = named else {
        return Ok(false);
    };
    Ok(rtnl.link(name)?.as_ref().is_none_or(is_vpn))
}

/// Rules out loopback and dummy devices, which only hold an address for a routed fabric.
fn carries_packets(link: &Link) -> bool {
    !link.loopback && link.kind.as_deref() != Some("dummy")
}

/// Whether all peers are meant to be reached through `vpn`, which is `None` while the device is missing.
///
/// That does not hold on the gateway of a site, which has some peers on its own side of the VPN.
fn are_peers_behind_vpn(vpn: Option<&Link>, routes: &[Route], peers: impl Iterator<Item = IpAddr>) -> bool {
    let (inside, outside): (Vec<_>, Vec<_>) = peers
        .filter_map(|peer| most_specific_route(routes, peer))
        .partition(|route| vpn.is_some_and(|vpn| vpn.index == route.index));
    // While the VPN's routes are missing, a wider route through a gateway matches its peers too.
    outside.is_empty() || (inside.is_empty() && outside.iter().all(|route| route.via.is_some()))
}

/// Finds the longest prefix that matches `to`. Ignores default routes, also when they are split into two /1s.
fn most_specific_route(routes: &[Route], to: IpAddr) -> Option<&Route> {
    routes
        .iter()
        .filter(|route| route.to.prefix_len() > 1 && route.to.contains(&to))
        .max_by_key(|route| route.to.prefix_len())
}

fn is_vpn(link: &Link) -> bool {
    matches!(link.kind.as_deref(), Some("wireguard" | "tun" | "xfrm"))
}

/// Returns whether a VPN's device is up. A missing device counts as down.
///
/// `None` for a device whose peers may lie behind a gateway, such as a card or a tap.
pub fn vpn_state(rtnl: &mut Rtnl, device: &str) -> Result<Option<overlay::VpnState>, RtnlError> {
    Ok(match rtnl.link(device)? {
        Some(link) if !is_vpn(&link) || link.mac.is_some() => None,
        Some(link) if link.up => Some(overlay::VpnState::Up),
        _ => Some(overlay::VpnState::Down),
    })
}

/// Local addresses that policy rules route through a table other than `main`, with that table. Found by a route lookup
/// for a destination that only default routes match.
pub fn source_route_tables(rtnl: &mut Rtnl, addresses: &BTreeSet<IpAddr>) -> Result<BTreeMap<IpAddr, u32>, RtnlError> {
    let by_source = |rule: &PolicyRule| rule.from.prefix_len() > 0 && rule.protocol != kernel::rtnl::PROTOCOL;
    if !rtnl.rules()?.iter().any(by_source) {
        return Ok(BTreeMap::new());
    }

    let mut tables = BTreeMap::new();
    for &source in addresses.iter().filter(|ip| !ip.is_loopback()) {
        let to = if source.is_ipv4() {
            PROBE_ADDRESS.into()
        } else {
            PROBE_ADDRESS6.into()
        };
        // A failed lookup is skipped: without a route from that address, no reply leaves anyway.
        if let Ok(route) = rtnl.route_from(Some(source), to)
            && route.table != kernel::rtnl::TABLE_MAIN
        {
            tables.insert(source, route.table);
        }
    }
    Ok(tables)
}

/// Ranges that no network may overlap: the host's routed subnets, except default routes, loopback and ours. Includes
/// its addresses, which may have no route (Google Cloud assigns /32s).
pub fn routed_subnets() -> Result<BTreeSet<IpNet>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    let links: BTreeMap<u32, Link> = rtnl.links()?.into_iter().map(|link| (link.index, link)).collect();
    let is_foreign = |index: u32| {
        links
            .get(&index)
            .is_none_or(|link| !is_netd_device(&link.name) && !link.loopback)
    };
    let own = addresses(&rtnl.links()?, &rtnl.addresses()?);
    let own = own.into_iter().filter(|ip| !ip.is_loopback()).map(IpNet::from);

    let routes = rtnl.routes()?;
    Ok(routes
        .into_iter()
        .filter(|route| {
            route.protocol != kernel::rtnl::PROTOCOL && is_foreign(route.index) && route.to.prefix_len() > 0
        })
        .map(|route| route.to.trunc())
        .filter(|subnet| is_routable(subnet) && !matches!(subnet.network(), IpAddr::V4(ip) if ip.is_loopback()))
        .chain(own)
        .collect())
}

/// An address of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalAddress {
    pub interface: String,
    /// Never loopback, link-local, or on one of netd's devices.
    pub address: IpAddr,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_come_by_every_device_that_has_an_address_or_a_route() {
        let link = |index, name: &str| Link {
            index,
            name: name.to_owned(),
            loopback: name == "lo",
            ..Link::default()
        };
        let names = [
            "lo",
            "eth0",
            "eth1",
            "eth2",
            "vethdead",
            "nx0",
            "nv0123456789",
            "nvh4096",
            "nvlan0",
        ];
        let links: Vec<Link> = (1..).zip(names).map(|(i, name)| link(i, name)).collect();
        let address = |(index, net): (u32, &str)| Address {
            index,
            net: net.parse().unwrap(),
            no_prefix_route: false,
            tentative: false,
        };
        let of = [
            (1, "127.0.0.1/8"),
            (2, "198.18.0.1/24"),
            (3, "fd18:1::1/64"),
            (5, "fe80::5/64"),
        ];
        let all = of.map(address);
        let route = |(index, to): (u32, &str)| Route {
            kind: kernel::rtnl::RouteKind::Unicast,
            table: 254,
            to: to.parse().unwrap(),
            via: None,
            index,
            source: None,
            onlink: false,
            protocol: 0,
            metric: 0,
            mtu: None,
        };
        let to = [
            (2, "0.0.0.0/0"),
            (4, "192.0.2.0/24"),
            (5, "fe80::/64"),
            (5, "ff00::/8"),
            (7, "10.64.0.5/32"),
            (8, "10.64.0.1/32"),
            (9, "198.51.100.0/24"),
        ];
        // Excludes our own devices, and a bridge port that has only what every device has.
        assert_eq!(
            ingress_devices(&links, &all, &to.map(route)),
            ["eth0", "eth1", "eth2", "nvlan0"].map(str::to_owned).into()
        );
    }

    /// Subscribers are notified only when the set changes. If it included tentative addresses, they would miss one
    /// becoming usable.
    #[test]
    fn an_address_under_check_is_none_yet() {
        let links = [Link {
            index: 2,
            name: "eth0".to_owned(),
            ..Link::default()
        }];
        let mut all = ["198.18.0.1/24", "fd18::1/64", "fe80::1/64"].map(|net| Address {
            index: 2,
            net: net.parse().unwrap(),
            no_prefix_route: false,
            tentative: false,
        });
        let seen =
            |all: &[Address]| -> Vec<String> { addresses(&links, all).iter().map(ToString::to_string).collect() };
        assert_eq!(seen(&all), ["198.18.0.1", "fd18::1"]);
        all[1].tentative = true;
        assert_eq!(seen(&all), ["198.18.0.1"]);
    }
}
