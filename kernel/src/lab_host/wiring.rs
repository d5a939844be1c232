//! Connects the simulated hosts of `netctl lab`.
//!
//! One host, the *switch*, has a bridge, and each other host has a veth to it. The machine's own network
//! stays untouched.

use std::{error::Error, net::IpAddr, os::fd::AsFd};

use ipnet::IpNet;

use crate::{
    netns::Netns,
    rtnl::{
        Address, Request, Route, RouteKind, Rtnl, TABLE_MAIN,
        request::{self, LinkChange, LinkRef, VethEnd},
    },
};

/// The device that has a host's addresses.
const DEVICE: &str = "eth0";

/// Creates the bridge in `host`, and gives it that host's `addresses`.
pub fn make_switch(host: &Netns, addresses: &[IpNet]) -> Result<(), Box<dyn Error>> {
    let mut rtnl = host.rtnl()?;
    // Without a MAC of its own, a bridge changes it as ports come and go.
    let set_mac = LinkChange {
        mac: Some(model::Mac([2, 0, 0, 0, 0, 1])),
        ..LinkChange::default()
    };
    rtnl.execute_all(&[
        request::create_bridge(DEVICE),
        request::change_link(&LinkRef::Name(DEVICE), &set_mac),
    ])?;
    configure(&mut rtnl, addresses, &[])
}

/// Connects `host` to a new port of the switch.
pub fn connect(
    switch: &Netns,
    port: &str,
    host: &Netns,
    addresses: &[IpNet],
    gateways: &[IpAddr],
) -> Result<(), Box<dyn Error>> {
    let veth_end = |name, netns| VethEnd {
        name,
        mac: None,
        mtu: None,
        netns,
    };

    let mut rtnl = switch.rtnl()?;
    let bridge = device_index(&mut rtnl)?;
    let create_veth = request::create_veth(&veth_end(port, None), &veth_end(DEVICE, Some(host.as_fd())));
    rtnl.execute_all(&[create_veth, set_up(port, Some(bridge))])?;
    configure(&mut host.rtnl()?, addresses, gateways)
}

/// Brings a host's devices up, and adds its addresses and a default route through each gateway.
fn configure(rtnl: &mut Rtnl, addresses: &[IpNet], gateways: &[IpAddr]) -> Result<(), Box<dyn Error>> {
    let index = device_index(rtnl)?;
    let mut requests = vec![set_up("lo", None), set_up(DEVICE, None)];
    requests.extend(addresses.iter().map(|&net| {
        request::add_address(&Address {
            index,
            net,
            no_prefix_route: false,
            tentative: false,
        })
    }));

    for &gateway in gateways {
        requests.push(request::add_route(&Route {
            kind: RouteKind::Unicast,
            table: TABLE_MAIN,
            to: IpNet::new(gateway, 0)?.trunc(),
            via: Some(gateway),
            index,
            source: None,
            onlink: false,
            protocol: libc::RTPROT_STATIC,
            metric: 0,
            mtu: None,
        }));
    }
    Ok(rtnl.execute_all(&requests)?)
}

fn device_index(rtnl: &mut Rtnl) -> Result<u32, Box<dyn Error>> {
    Ok(rtnl.link(DEVICE)?.ok_or("the host has no eth0")?.index)
}

fn set_up(name: &str, master: Option<u32>) -> Request {
    let change = LinkChange {
        up: Some(true),
        master,
        ..LinkChange::default()
    };
    request::change_link(&LinkRef::Name(name), &change)
}
