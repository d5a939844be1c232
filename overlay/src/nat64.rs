//! The veth and the routes that lead packets through the translator between IPv6 and IPv4.
//!
//! Both ends are in the host. The reconciler attaches the program to the peer, from where it sends each packet back.
//!
//! The node at which an IPv6 client enters translates in front of its IPv4 path. So the tunnel, encryption, policy and
//! the backend's node see an ordinary IPv4 client. Conntrack holds all state, and the program `ebpf/prog/nat64` has no
//! map. `mesh/src/desired/nat64.rs` decides which ports are translated.
//!
//! # Path of a packet
//!
//! `P` is the prefix 64:ff9b:1:6e64:0:919a::/96. Its words add up to zero, so the checksums of TCP and UDP hold in both
//! families. The *target* is the VIP with IPVS, or in host mode the task. With eBPF it is an address that stands for
//! the port.
//!
//! 1. The host reassembles fragments, and applies the allow list.
//! 2. DNAT changes the destination to `P` + target, and the packet passes the forwarding rules.
//! 3. SNAT, ahead of other programs' rules, changes the source to `P` + an address in 240.64.0.0/12. It is
//!    `persistent`, so that address follows from a hash of the client's. If two flows collide, SNAT changes the port.
//! 4. The packet leaves by the veth `nv64`. At the peer `nv46`, the program swaps the IP header and sends it back.
//! 5. The packet enters the IPv4 path at `nv64`.
//!
//! Replies follow the route for 240.64.0.0/12 into `nv64`, and conntrack restores both addresses.
//!
//! Only the translator can reach the target. With IPVS, the host forwards to it only from `nv64` or after DNAT. With
//! eBPF, its entry has the flag `SVC_NAT64`, which demands the translator's mark.
//!
//! A fragmented reply without a UDP checksum is lost, because IPv6 needs one and no fragment has all the data
//! (RFC 7915 4.5).
//!
//! # Rejected alternatives
//!
//! - With a proxy, as Docker has, the connections would end with its process, and all clients would get one private
//!   address.
//! - A stateful program at each uplink would cost plain packets too, bypass the firewall on IPVS, and repeat
//!   conntrack's work.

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
