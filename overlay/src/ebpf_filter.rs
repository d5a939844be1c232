//! The veth by which the clients of filtered ports return from the host to the eBPF programs.
//!
//! Both ends are in the host. See `mesh/src/filtered_ports.rs`.

use std::net::{IpAddr, Ipv4Addr};

use model::Mac;

use crate::{
    common::{Abilities, set_device_sysctl},
    names::{FILTER, FILTER_DESTINATIONS, FILTER_PEER, GATEWAY6},
    objects::{Link, LinkKind, Ns, Route, RouteKey, Sysctl, WantedNamespace},
};

const ALIAS: &str = "netd:filter";
const MAC: Mac = Mac([0x0e, 0x6e, 0x66, 0, 0, 0]);
const PEER_MAC: Mac = Mac([0x0e, 0x6e, 0x66, 0, 0, 1]);
/// The routes need next hops, because a packet has its own destination again when the kernel looks for the neighbour.
const GATEWAYS: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::new(240, 80, 0, 2)), IpAddr::V6(GATEWAY6)];
/// The largest that a veth can have. The programs report the tunnel's limit.
const MTU: u32 = 65_535;

pub(crate) fn add_veth(host: &mut WantedNamespace, abilities: Abilities) {
    let near = LinkKind::Veth {
        far: Ns::Host,
        peer: FILTER_PEER.to_owned(),
    };
    let far = LinkKind::Peer {
        near: FILTER.to_owned(),
    };
    for (name, kind, mac) in [(FILTER, near, MAC), (FILTER_PEER, far, PEER_MAC)] {
        let link = Link {
            kind,
            alias: ALIAS.to_owned(),
            mac,
            mtu: MTU,
            is_grouped: false,
        };
        host.links.insert(name.to_owned(), link);
    }
    if abilities.ipv6 {
        set_device_sysctl(host, "ipv6", FILTER, "disable_ipv6", Sysctl::is("0"));
    }
    if abilities.ipv6 && abilities.force_forwarding {
        // br_netfilter routes a translated packet early. `ip6_forward` then takes this device for the incoming one.
        set_device_sysctl(host, "ipv6", FILTER, "force_forwarding", Sysctl::is("1"));
    }

    for (destination, gateway) in FILTER_DESTINATIONS.into_iter().zip(GATEWAYS) {
        if destination.is_ipv4() || abilities.ipv6 {
            let route = Route::unicast(FILTER, Some(gateway), None);
            host.routes.insert(RouteKey::local(destination.into()), route);
            // This is the MAC of the sending end itself. So the peer ignores the frames that its program does not take.
            host.neighbours.insert((FILTER.to_owned(), gateway), MAC);
        }
    }
}
