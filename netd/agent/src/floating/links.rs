//! Finds the device on whose link a floating address lies.
//!
//! A *floating address* belongs to the cluster, and moves between the nodes that share its Ethernet link.

use std::net::IpAddr;

use ipnet::IpNet;
use kernel::{
    rtnl::{Address, Link, PROTOCOL, Route, Rtnl, RtnlError},
    underlay::other_holders,
};
use model::{Mac, error::chain, reasons::v0_4};
use netd_rpc::message::NodeAnswer;

/// This host's devices at one moment.
pub(super) struct HostLinks {
    links: Vec<Link>,
    /// The host's addresses, without the floating ones.
    own: Vec<Address>,
    /// The routes that netd did not create.
    routes: Vec<Route>,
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

impl HostLinks {
    pub(super) fn read(rtnl: &mut Rtnl) -> Result<HostLinks, RtnlError> {
        let mut routes = rtnl.routes()?;
        routes.retain(|route| route.protocol != PROTOCOL);
        Ok(HostLinks {
            links: rtnl.links()?,
            own: rtnl.addresses()?,
            routes,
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
            .min_by_key(|link| (!link.device.carrier, std::cmp::Reverse(link.subnet.prefix_len())))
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

/// Whether this host is on the link of `address`, and whether the address is free there. Blocking.
pub(crate) fn check_free(address: IpAddr) -> NodeAnswer {
    let host = match Rtnl::open().and_then(|mut rtnl| HostLinks::read(&mut rtnl)) {
        Ok(host) => host,
        Err(e) => return NodeAnswer::Failed { why: chain(&e) },
    };

    let taken = |owner| NodeAnswer::Taken {
        owner,
        program: None,
        by_neighbour: Some(false),
    };
    if let Some(device) = host.configured_on(address) {
        return taken(format!("an address of {device}"));
    }
    let Some(link) = host.attachment(address).filter(|link| link.device.carrier) else {
        return NodeAnswer::NotHere;
    };
    if address == link.subnet.network() || (address.is_ipv4() && address == link.subnet.broadcast()) {
        return taken(format!("the network or broadcast address of {}", link.subnet.trunc()));
    }

    match other_holders(link.device.index, link.mac, address).map(|mut macs| macs.pop_first()) {
        Ok(Some(mac)) => NodeAnswer::Taken {
            owner: format!(
                "in use by the machine with the {} {mac}, seen from {}",
                v0_4::MAC,
                link.device.name
            ),
            program: None,
            by_neighbour: Some(true),
        },
        Ok(None) => NodeAnswer::Free,
        Err(e) => NodeAnswer::Failed { why: chain(&e) },
    }
}
