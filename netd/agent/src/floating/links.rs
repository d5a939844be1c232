//! Finds the device on whose link a floating address lies.
//!
//! A *floating address* belongs to the cluster, and moves between the nodes that share its Ethernet link.

use std::{cmp::Reverse, net::IpAddr};

use cluster::view::is_routable_unicast;
use ipnet::IpNet;
use kernel::{
    rtnl::{Address, Link, PROTOCOL, Route, RouteKind, Rtnl, RtnlError},
    underlay::other_holders,
};
use model::{Mac, problem::Explain};
use netd_rpc::message::NodeAnswer;

/// `RT_TABLE_MAIN` in linux/rtnetlink.h.
const MAIN_TABLE: u32 = 254;

/// This host's devices at one moment.
pub(super) struct HostLinks {
    links: Vec<Link>,
    /// The host's addresses, without the floating ones.
    own: Vec<Address>,
    /// The routes that netd did not create.
    routes: Vec<Route>,
    /// The destinations that the kernel delivers to this host.
    local: Vec<IpNet>,
    pub(super) floating: Vec<Address>,
}

/// How this host is connected to the link of a floating address.
pub(super) struct Attachment<'a> {
    pub(super) device: &'a Link,
    pub(super) mac: Mac,
    /// The host's own address on that link.
    pub(super) own: IpAddr,
    subnet: IpNet,
}

/// How this host is connected to the provider of an address that a job moves.
pub(super) struct Uplink<'a> {
    pub(super) device: &'a Link,
    /// The host's own address on that device.
    pub(super) own: IpAddr,
}

impl HostLinks {
    pub(super) fn read(rtnl: &mut Rtnl) -> Result<HostLinks, RtnlError> {
        let mut routes = rtnl.routes_of_any_kind()?;
        let local = routes.iter().filter(|route| route.kind == RouteKind::Local);
        let local = local.map(|route| route.to).collect();
        routes.retain(|route| route.kind == RouteKind::Unicast && route.protocol != PROTOCOL);
        Ok(HostLinks {
            links: rtnl.links()?,
            own: rtnl.addresses()?,
            routes,
            local,
            floating: rtnl.floating_addresses()?,
        })
    }

    /// Finds the Ethernet device with the narrowest subnet around `address`, preferring those with a carrier.
    ///
    /// On-link routes count as subnets too, because DHCPv6 assigns addresses as a /128.
    pub(super) fn attachment(&self, address: IpAddr) -> Option<Attachment<'_>> {
        let direct = self
            .routes
            .iter()
            .filter(|route| route.via.is_none() && route.to.prefix_len() > 0);
        let subnets = self
            .own
            .iter()
            .map(|entry| (entry.index, entry.net))
            .chain(direct.map(|route| (route.index, route.to)));
        subnets
            .filter(|(_, subnet)| subnet.contains(&address))
            .filter_map(|(index, subnet)| self.attachment_on(index, subnet))
            .min_by_key(|link| (!link.device.carrier, Reverse(link.subnet.prefix_len())))
    }

    /// Finds the device on which a provider would deliver `address`: the one with the best route towards it, which is
    /// usually the default route. That device needs an address of the same family.
    pub(super) fn uplink(&self, address: IpAddr) -> Option<Uplink<'_>> {
        let mut routes = Vec::from_iter(self.routes.iter().filter(|route| route.to.contains(&address)));
        routes.sort_by_key(|route| (route.table != MAIN_TABLE, Reverse(route.to.prefix_len()), route.metric));

        routes.into_iter().find_map(|route| {
            let device = self
                .links
                .iter()
                .find(|link| link.index == route.index && !link.loopback)?;
            let on_device = self.own.iter().filter(|entry| entry.index == route.index);
            let mut candidates = route.source.into_iter().chain(on_device.map(|entry| entry.net.addr()));
            let own = candidates.find(|own| own.is_ipv4() == address.is_ipv4() && is_routable_unicast(*own))?;
            Some(Uplink { device, own })
        })
    }

    /// Returns `None` unless the device `index` is an Ethernet device with an address in `subnet`.
    fn attachment_on(&self, index: u32, subnet: IpNet) -> Option<Attachment<'_>> {
        let device = self.links.iter().find(|link| link.index == index && !link.loopback)?;
        let own = self
            .own
            .iter()
            .find(|entry| entry.index == index && subnet.contains(&entry.net.addr()))?;
        Some(Attachment {
            device,
            mac: device.mac?,
            own: own.net.addr(),
            subnet,
        })
    }

    pub(super) fn has_floating(&self, device: u32, address: IpAddr) -> bool {
        self.floating
            .iter()
            .any(|entry| entry.index == device && entry.net.addr() == address)
    }

    /// Whether packets to `address` reach this host's ports.
    ///
    /// The kernel lists a new IPv6 address at once, but adds its local route later, from a work queue. Until then it
    /// forwards the packets.
    pub(super) fn receives(&self, address: IpAddr) -> bool {
        self.local.contains(&address.into())
    }

    /// Returns the device on which another program has configured `address`, if any.
    pub(super) fn configured_on(&self, address: IpAddr) -> Option<&str> {
        let index = self.own.iter().find(|entry| entry.net.addr() == address)?.index;
        Some(&self.links.iter().find(|link| link.index == index)?.name)
    }

    /// Whether `mac` belongs to any device of this host. Its other cards on a link answer for its addresses too.
    pub(super) fn is_own(&self, mac: Mac) -> bool {
        self.links.iter().any(|link| link.mac == Some(mac))
    }

    pub(super) fn gateways(&self, device: u32) -> impl Iterator<Item = IpAddr> {
        self.routes
            .iter()
            .filter(move |route| route.index == device)
            .filter_map(|route| route.via)
    }
}

/// Whether this host has an [`Uplink`] for `address`. Blocking.
pub(crate) fn check_uplink(address: IpAddr) -> NodeAnswer {
    match Rtnl::open().and_then(|mut rtnl| HostLinks::read(&mut rtnl)) {
        Ok(host) if host.uplink(address).is_some() => NodeAnswer::Free,
        Ok(_) => NodeAnswer::NotHere,
        Err(e) => NodeAnswer::Failed {
            why: e.explain().to_string(),
        },
    }
}

/// Whether this host is on the link of `address`, and whether the address is free there. Blocking.
pub(crate) fn check_free(address: IpAddr) -> NodeAnswer {
    let host = match Rtnl::open().and_then(|mut rtnl| HostLinks::read(&mut rtnl)) {
        Ok(host) => host,
        Err(e) => {
            return NodeAnswer::Failed {
                why: e.explain().to_string(),
            };
        }
    };

    if let Some(device) = host.configured_on(address) {
        return NodeAnswer::Taken {
            owner: format!("an address of {device}"),
            program: None,
            by_neighbour: Some(false),
        };
    }
    let Some(link) = host.attachment(address).filter(|link| link.device.carrier) else {
        return NodeAnswer::NotHere;
    };
    if address == link.subnet.network() || (address.is_ipv4() && address == link.subnet.broadcast()) {
        return NodeAnswer::Taken {
            owner: format!("the network or broadcast address of {}", link.subnet.trunc()),
            program: None,
            by_neighbour: None,
        };
    }

    match other_holders(link.device.index, link.mac, address).map(|mut macs| macs.pop_first()) {
        Ok(Some(mac)) => NodeAnswer::Taken {
            owner: format!(
                "in use by the machine with the MAC {mac}, seen from {}",
                link.device.name
            ),
            program: None,
            by_neighbour: Some(true),
        },
        Ok(None) => NodeAnswer::Free,
        Err(e) => NodeAnswer::Failed {
            why: e.explain().to_string(),
        },
    }
}
