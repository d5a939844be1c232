//! Routes the plain tunnel into the user's VPN, whatever the host's other routes and its firewall say.
//!
//! Linux binds a VXLAN device to a lower one neither in collect-metadata mode nor for entries in another namespace.

use ipnet::IpNet;

use crate::{
    desired::OverlayNode,
    objects::{Route, RouteKey, RouteKind, Rule, WantedNamespace},
    protection::{Protection, TunnelKind, VpnState},
};

/// ASCII "nt".
const TABLE: u32 = 0x6e74;
/// Ahead of the rules of wg-quick, Tailscale and strongSwan.
const PRIORITY: u32 = 110;

/// `everything` is the /0 of the tunnel's family.
pub(crate) fn add(host: &mut WantedNamespace, node: &OverlayNode, protection: &Protection, everything: IpNet) {
    let (Some(device), Some(state)) = (&protection.device, protection.vpn) else {
        return;
    };
    if !protection.receiving().contains(&TunnelKind::Plain) {
        return;
    }
    host.rules.insert(Rule {
        priority: PRIORITY,
        from: everything,
        mark: None,
        own: true,
        udp_port: Some(node.vxlan_port),
        blackhole_iif: None,
        table: TABLE,
    });
    let key = |to| RouteKey { table: TABLE, to };
    // This route stays when the device takes the other two with it.
    host.routes.insert(key(everything), Route::ends(RouteKind::Unreachable));
    if state == VpnState::Up {
        for half in everything.subnets(1).into_iter().flatten() {
            host.routes.insert(key(half), Route::unicast(device, None, None));
        }
    }
}
