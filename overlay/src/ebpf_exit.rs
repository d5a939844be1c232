//! The host's objects for the *exit* of the eBPF data path: the veth by which other nodes' tasks reach an egress
//! address of this node. See `overlay/src/egress.rs`.

use model::Mac;

use crate::{
    common::{Abilities, IPV6_MIN_MTU, set_device_sysctl},
    desired::OverlayNode,
    egress::EgressPlan,
    names::{EXIT, EXIT_PEER},
    objects::{Link, LinkKind, Ns, Route, RouteKey, Sysctl, WantedNamespace},
};

const ALIAS: &str = "netd:egress";
pub(crate) const EXIT_MAC: Mac = Mac([0x0e, 0x6e, 0x65, 0, 0, 0]);
const PEER_MAC: Mac = Mac([0x0e, 0x6e, 0x65, 0, 0, 1]);

/// Adds the exit of the eBPF data path, and the routes that lead the replies to remote clients into it.
///
/// Both ends of that veth are in the host. The reconciler attaches a program to the peer.
pub(crate) fn add_exit(host: &mut WantedNamespace, plan: &EgressPlan, node: &OverlayNode, abilities: Abilities) {
    let has_ipv6 = abilities.ipv6 && u32::from(node.mtu) >= IPV6_MIN_MTU;
    let clients = plan.remote_clients.keys().filter(|client| client.is_ipv4() || has_ipv6);
    if clients.clone().next().is_none() {
        return;
    }

    let near = LinkKind::Veth {
        far: Ns::Host,
        peer: EXIT_PEER.to_owned(),
    };
    let far = LinkKind::Peer { near: EXIT.to_owned() };
    for (name, kind, mac) in [(EXIT, near, EXIT_MAC), (EXIT_PEER, far, PEER_MAC)] {
        let link = Link {
            kind,
            alias: ALIAS.to_owned(),
            mac,
            mtu: node.mtu.into(),
            is_grouped: false,
        };
        host.links.insert(name.to_owned(), link);
    }

    set_device_sysctl(host, "ipv4", EXIT, "forwarding", Sysctl::is("1"));
    if has_ipv6 {
        set_device_sysctl(host, "ipv6", EXIT, "disable_ipv6", Sysctl::is("0"));
        set_device_sysctl(host, "ipv6", EXIT, "forwarding", Sysctl::is("1"));
        if abilities.force_forwarding {
            set_device_sysctl(host, "ipv6", EXIT, "force_forwarding", Sysctl::is("1"));
        }
    }

    for client in clients {
        host.routes
            .insert(RouteKey::main((*client).into()), Route::unicast(EXIT, None, None));
        // This is the MAC of the sending end itself. So the peer ignores the frames if its program is missing.
        host.neighbours.insert((EXIT.to_owned(), *client), EXIT_MAC);
    }
}
