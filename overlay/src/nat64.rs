//! The veth and the routes that lead packets through the translator between IPv6 and IPv4 (docs/design/nat64.md).
//!
//! Both ends are in the host. The reconciler attaches the program to the peer, from where it sends each packet back.

use std::net::{IpAddr, Ipv6Addr};

use ebpf_abi::nat64::{CLIENTS, CLIENTS_LEN, PREFIX, PREFIX_LEN};
use ipnet::IpNet;
use model::Mac;

use crate::{
    common::{Abilities, set_device_sysctl},
    names::{NAT64, NAT64_PEER},
    objects::{Link, LinkKind, Ns, Route, RouteKey, Sysctl, WantedNamespace},
};

const ALIAS: &str = "netd:nat64";
const MAC: Mac = Mac([0x0e, 0x6e, 0x64, 0, 0, 0]);
const PEER_MAC: Mac = Mac([0x0e, 0x6e, 0x64, 0, 0, 1]);
const GATEWAY: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x64));
/// The largest that a veth can have. The devices before and behind the translator report their own limits.
const MTU: u32 = 65_535;

pub(crate) fn add_translator(host: &mut WantedNamespace, abilities: Abilities) {
    let near = LinkKind::Veth {
        far: Ns::Host,
        peer: NAT64_PEER.to_owned(),
    };
    let far = LinkKind::Peer { near: NAT64.to_owned() };
    for (name, kind, mac) in [(NAT64, near, MAC), (NAT64_PEER, far, PEER_MAC)] {
        let alias = ALIAS.to_owned();
        host.links.insert(
            name.to_owned(),
            Link {
                kind,
                alias,
                mac,
                mtu: MTU,
                is_grouped: false,
            },
        );
    }

    set_device_sysctl(host, "ipv4", NAT64, "forwarding", Sysctl::is("1"));
    set_device_sysctl(host, "ipv6", NAT64, "disable_ipv6", Sysctl::is("0"));
    set_device_sysctl(host, "ipv6", NAT64, "forwarding", Sysctl::is("1"));
    if abilities.force_forwarding {
        set_device_sysctl(host, "ipv6", NAT64, "force_forwarding", Sysctl::is("1"));
    }

    // Frames are addressed to the end that sends them. So they can return unchanged, and without the program the peer
    // ignores them.
    host.neighbours.insert((NAT64.to_owned(), GATEWAY), MAC);
    for subnet in [
        IpNet::new_assert(PREFIX.into(), PREFIX_LEN),
        IpNet::new_assert(CLIENTS.into(), CLIENTS_LEN),
    ] {
        host.routes
            .insert(RouteKey::main(subnet), Route::unicast(NAT64, Some(GATEWAY), None));
    }
}
