//! Finds the device on whose link a floating address lies.

use std::net::IpAddr;

use ipnet::IpNet;
use kernel::{
    rtnl::{Address, Link, PROTOCOL, Route, Rtnl, RtnlError},
    underlay::other_holders,
};
use model::{Mac, error::chain};
use netd_rpc::message::NodeAnswer;

/// This host's devices at one moment.
pub(super) struct HostLinks {
    links: Vec<Link>,
    own: Vec<Address>,
    routes: Vec<Route>,
    pub(super) floating: Vec<Address>,
}

/// This host's place on an address's link.
pub(super) struct Attachment<'a> {
    pub(super) device: &'a Link,
    pub(super) mac: Mac,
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

    /// The Ethernet device with the narrowest subnet around `address`. Routes count, since DHCPv6 assigns a /128.
    pub(super) fn attachment(&self, address: IpAddr) -> Option<Attachment<'_>> {
        let direct = self.routes.iter().filter(|r| r.via.is_none() && r.to.prefix_len() > 0);
        let subnets = self
            .own
            .iter()
            .map(|a| (a.index, a.net))
            .chain(direct.map(|r| (r.index, r.to)));
        let found = subnets
            .filter(|(_, subnet)| subnet.contains(&address))
            .filter_map(|(index, subnet)| {
                let device = self.links.iter().find(|link| link.index == index && !link.loopback)?;
                let own = self
                    .own
                    .iter()
                    .find(|a| a.index == index && subnet.contains(&a.net.addr()))?;
                Some(Attachment {
                    device,
                    mac: device.mac?,
                    own: own.net.addr(),
                    subnet,
                })
            });
        found.min_by_key(|at| (!at.device.carrier, std::cmp::Reverse(at.subnet.prefix_len())))
    }

    /// The device to which somebody else than netd has given the address.
    pub(super) fn configured_on(&self, address: IpAddr) -> Option<&str> {
        let index = self.own.iter().find(|a| a.net.addr() == address)?.index;
        Some(&self.links.iter().find(|link| link.index == index)?.name)
    }

    /// A host's other cards on the same link answer for its addresses too.
    pub(super) fn is_own(&self, mac: Mac) -> bool {
        self.links.iter().any(|link| link.mac == Some(mac))
    }

    pub(super) fn gateways(&self, device: u32) -> impl Iterator<Item = IpAddr> {
        self.routes
            .iter()
            .filter(move |r| r.index == device)
            .filter_map(|r| r.via)
    }
}

/// Whether this host is on the link of `address`, and whether the address is free there. Blocking.
pub(crate) fn check_free(address: IpAddr) -> NodeAnswer {
    let host = match Rtnl::open().and_then(|mut rtnl| HostLinks::read(&mut rtnl)) {
        Ok(host) => host,
        Err(e) => return NodeAnswer::Failed { why: chain(&e) },
    };
    let taken = |owner| NodeAnswer::Taken { owner, program: None };
    if let Some(device) = host.configured_on(address) {
        return taken(format!("an address of {device}"));
    }
    let Some(at) = host.attachment(address).filter(|at| at.device.carrier) else {
        return NodeAnswer::NotHere;
    };
    if address == at.subnet.network() || (address.is_ipv4() && address == at.subnet.broadcast()) {
        return taken(format!("the network or broadcast address of {}", at.subnet.trunc()));
    }
    match other_holders(at.device.index, at.mac, address).map(|mut macs| macs.pop_first()) {
        Ok(Some(mac)) => taken(format!(
            "in use by the machine with the MAC {mac}, seen from {}",
            at.device.name
        )),
        Ok(None) => NodeAnswer::Free,
        Err(e) => NodeAnswer::Failed { why: chain(&e) },
    }
}
