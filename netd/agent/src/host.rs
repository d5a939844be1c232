//! Reads the host's addresses, underlay MTU, uplinks and kernel capabilities.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::OnceLock,
};

use ipnet::IpNet;
use kernel::rtnl::{Address, Link, PolicyRule, Route, RouteKind, Rtnl, RtnlError};
use netd_rpc::NamedDevice;

/// A documentation address (RFC 5737). A route lookup for it yields the default route's source address, without sending
/// anything.
pub(crate) const PROBE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// The same for IPv6 (RFC 3849).
pub(crate) const PROBE_ADDRESS6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

const ETHERNET_MTU: u32 = 1500;
/// `RT_TABLE_LOCAL` and `RTPROT_KERNEL` of linux/rtnetlink.h.
const TABLE_LOCAL: u32 = 255;
const BY_KERNEL: u8 = 2;

/// Names of devices that netd makes on the host's side.
fn is_netd_device(name: &str) -> bool {
    name == overlay::names::VXLAN || name == overlay::names::ENCRYPTED_VXLAN || name.starts_with("nv")
}

/// Whether the kernel has IPv6. Constant until reboot.
pub fn has_ipv6() -> bool {
    static HAS: OnceLock<bool> = OnceLock::new();
    *HAS.get_or_init(|| kernel::fabric::abilities().ipv6)
}

/// Addresses that others may reach this host by, in the kernel's order: not of loopback, link scope or our own devices.
pub fn local_addresses() -> Result<Vec<LocalAddress>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    let links = rtnl.links()?;
    let all = rtnl.addresses()?;
    let usable = addresses(&links, &all);
    let name = |index| links.iter().find(|l| l.index == index).map(|l| l.name.clone());
    Ok(all
        .iter()
        .filter(|a| !a.tentative && !a.net.addr().is_loopback() && usable.contains(&a.net.addr()))
        .filter_map(|a| {
            Some(LocalAddress {
                interface: name(a.index)?,
                address: a.net.addr(),
            })
        })
        .collect())
}

/// Whether this host holds `address` as a floating address.
pub(crate) fn holds_floating(address: IpAddr) -> bool {
    let held = Rtnl::open().and_then(|mut rtnl| rtnl.floating_addresses());
    held.is_ok_and(|held| held.iter().any(|a| a.net.addr() == address))
}

/// Address of this host that the kernel would choose to speak to `to`; nothing is sent.
pub fn source_towards(to: IpAddr) -> Option<IpAddr> {
    let route = Rtnl::open().and_then(|mut r| r.way_to(to)).ok()?;
    route.source.filter(|s| !s.is_loopback())
}

/// All local addresses, including 127.0.0.1. Omits tentative ones (RFC 4862 5.4); the kernel sends an event when they
/// become valid.
fn addresses(links: &[Link], all: &[Address]) -> BTreeSet<IpAddr> {
    devices(links, all).into_values().flatten().collect()
}

/// [`addresses`] by device.
fn devices(links: &[Link], all: &[Address]) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let by_index: BTreeMap<u32, &Link> = links.iter().map(|l| (l.index, l)).collect();
    let usable = |a: &IpAddr| match a {
        IpAddr::V4(a) => !a.is_link_local() && (!a.is_loopback() || *a == Ipv4Addr::LOCALHOST),
        IpAddr::V6(a) => !a.is_loopback() && !a.is_unicast_link_local() && !a.is_multicast(),
    };
    let mut out: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
    for a in all.iter().filter(|a| !a.tentative) {
        let device = by_index.get(&a.index).filter(|l| !is_netd_device(&l.name));
        if let Some(l) = device.filter(|_| usable(&a.net.addr())) {
            out.entry(l.name.clone()).or_default().insert(a.net.addr());
        }
    }
    out
}

/// Destinations that only a `local` route makes this host's, each with its device. Google Cloud's balancers use them.
pub fn local_routes() -> Result<BTreeMap<IpNet, String>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    Ok(local_routes_among(&rtnl.links()?, &rtnl.routes_of_any_kind()?))
}

fn local_routes_among(links: &[Link], routes: &[Route]) -> BTreeMap<IpNet, String> {
    // The kernel's own routes repeat the addresses. Other tables serve transparent proxies, for marked packets alone.
    let added = routes
        .iter()
        .filter(|r| r.kind == RouteKind::Local && r.table == TABLE_LOCAL && r.protocol != BY_KERNEL);
    let usable = added.filter(|r| !r.to.addr().is_unspecified() && !r.to.addr().is_loopback());
    usable
        .filter_map(|r| Some((r.to, links.iter().find(|l| l.index == r.index)?.name.clone())))
        .collect()
}

/// The host as a pass sees it.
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
}

/// Devices on which packets for tasks may arrive: all with an address or a route, except loopback and ours. Replies may
/// arrive on a device without a default route, and an unnumbered one (as for BGP) has only routes.
fn ingress_devices(links: &[Link], all: &[Address], routes: &[Route]) -> BTreeSet<String> {
    let loopbacks: BTreeSet<&str> = links.iter().filter(|l| l.loopback).map(|l| l.name.as_str()).collect();
    let mut out: BTreeSet<String> = devices(links, all).into_keys().collect();
    let is_unicast = |r: &&Route| match r.to {
        IpNet::V4(to) => !to.network().is_link_local() && !to.network().is_multicast(),
        IpNet::V6(to) => !to.network().is_unicast_link_local() && !to.network().is_multicast(),
    };
    let routed: BTreeSet<u32> = routes.iter().filter(is_unicast).map(|r| r.index).collect();
    let of_routes = links
        .iter()
        .filter(|l| routed.contains(&l.index) && !is_netd_device(&l.name));
    out.extend(of_routes.map(|l| l.name.clone()));
    out.retain(|name| !loopbacks.contains(name.as_str()));
    out
}

pub fn read_host(rtnl: &mut Rtnl, vtep: IpAddr) -> Result<Host, RtnlError> {
    let links = rtnl.links()?;
    let all = rtnl.addresses()?;
    let by_index: BTreeMap<u32, &Link> = links.iter().map(|l| (l.index, l)).collect();
    let holder = all
        .iter()
        .find(|a| a.net.addr() == vtep)
        .and_then(|a| by_index.get(&a.index));
    let mut routes = rtnl.routes_of_any_kind()?;
    let local_routes = local_routes_among(&links, &routes);
    routes.retain(|r| r.kind == RouteKind::Unicast);
    let defaults = routes.iter().filter(|r| r.is_default());
    let mut uplinks: BTreeSet<String> = defaults
        .filter_map(|r| Some(by_index.get(&r.index)?.name.clone()))
        .collect();
    uplinks.extend(holder.filter(|l| !l.loopback).map(|l| l.name.clone()));
    let with_address: BTreeSet<u32> = all.iter().map(|a| a.index).collect();
    let netdevs = links
        .iter()
        .filter(|l| !l.loopback && !is_netd_device(&l.name) && l.up && with_address.contains(&l.index))
        .map(|l| l.index)
        .collect();
    Ok(Host {
        addresses: addresses(&links, &all),
        devices: devices(&links, &all),
        floating: devices(&links, &rtnl.floating_addresses()?),
        local_routes,
        // A lone host without a network has only its loopback. Its tasks must fit the link that comes later.
        underlay: holder.map(|l| (l.name.clone(), if vtep.is_loopback() { ETHERNET_MTU } else { l.mtu })),
        ingress_devices: ingress_devices(&links, &all, &routes),
        uplinks,
        netdevs,
        l3_devices: links
            .iter()
            .filter(|l| l.up && l.mac.is_none())
            .map(|l| l.index)
            .collect(),
    })
}

/// The device to which the plain tunnel is confined. A missing one counts, since that is when packets would stray.
pub fn tunnel_device(
    rtnl: &mut Rtnl,
    named: &NamedDevice,
    peers: impl Iterator<Item = IpAddr>,
) -> Result<Option<String>, RtnlError> {
    let (NamedDevice::DataPath(name) | NamedDevice::Advertised(name) | NamedDevice::Holder(name)) = named;
    let link = rtnl.link(name)?;
    let mut confines = link.as_ref().is_none_or(|link| match named {
        // These hold an address for routed fabrics, and carry no packet.
        NamedDevice::DataPath(_) => !link.loopback && link.kind.as_deref() != Some("dummy"),
        // The name of a card only selects an address, and some peers may lie behind another card.
        NamedDevice::Advertised(_) | NamedDevice::Holder(_) => is_vpn(link),
    });
    if confines && matches!(named, NamedDevice::Holder(_)) {
        // The gateway of a site has some peers on its own side of the VPN.
        let routes = rtnl.routes()?;
        let best = |peer: IpAddr| {
            let matching = routes
                .iter()
                .filter(|route| route.to.prefix_len() > 1 && route.to.contains(&peer));
            matching.max_by_key(|route| route.to.prefix_len())
        };
        let (inside, outside): (Vec<_>, Vec<_>) = peers
            .filter_map(best)
            .partition(|route| link.as_ref().is_some_and(|link| link.index == route.index));
        // While the VPN's routes are missing, a wider route through a gateway matches its peers too.
        confines = outside.iter().all(|route| inside.is_empty() && route.via.is_some());
    }
    Ok(confines.then(|| name.clone()))
}

fn is_vpn(link: &Link) -> bool {
    matches!(link.kind.as_deref(), Some("wireguard" | "tun" | "xfrm"))
}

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
    let by_source = |r: &PolicyRule| r.from.prefix_len() > 0 && r.protocol != kernel::rtnl::PROTOCOL;
    if !rtnl.rules()?.iter().any(by_source) {
        return Ok(BTreeMap::new());
    }
    let mut table = |a: &IpAddr| {
        let to = if a.is_ipv4() {
            PROBE_ADDRESS.into()
        } else {
            PROBE_ADDRESS6.into()
        };
        // Without a route from that address, no reply leaves anyway.
        rtnl.way_from(Some(*a), to).ok().map(|route| route.table)
    };
    let of = addresses.iter().filter(|a| !a.is_loopback());
    let all = of.filter_map(|a| Some((*a, table(a)?)));
    Ok(all.filter(|(_, table)| *table != kernel::rtnl::TABLE_MAIN).collect())
}

/// Ranges that no network may overlap: the host's routed subnets, except default routes, loopback and ours. Includes
/// its addresses, which may have no route (Google Cloud assigns /32s).
pub fn routed_subnets() -> Result<BTreeSet<IpNet>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    let links: BTreeMap<u32, Link> = rtnl.links()?.into_iter().map(|l| (l.index, l)).collect();
    let foreign = |index: u32| {
        links
            .get(&index)
            .is_none_or(|l| !is_netd_device(&l.name) && !l.loopback)
    };
    let own = addresses(&rtnl.links()?, &rtnl.addresses()?);
    let own = own.into_iter().filter(|a| !a.is_loopback()).map(IpNet::from);
    let routes = rtnl.routes()?;
    Ok(routes
        .into_iter()
        .filter(|r| r.protocol != kernel::rtnl::PROTOCOL && foreign(r.index) && r.to.prefix_len() > 0)
        .map(|r| r.to.trunc())
        .filter(|n| match n {
            IpNet::V4(n) => !n.network().is_multicast() && !n.network().is_link_local() && !n.network().is_loopback(),
            IpNet::V6(n) => !n.network().is_multicast() && !n.network().is_unicast_link_local(),
        })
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
        let names = ["lo", "eth0", "eth1", "eth2", "vethdead", "nx0", "nvabc"];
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
        ];
        // Excludes our own devices, and a bridge port that has only what every device has.
        assert_eq!(
            ingress_devices(&links, &all, &to.map(route)),
            ["eth0", "eth1", "eth2"].map(str::to_owned).into()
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
