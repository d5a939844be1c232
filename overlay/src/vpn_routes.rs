//! Routes unencrypted VXLAN packets into the user's VPN, whatever the host's other routes and its firewall say.
//!
//! Binding the VXLAN device to the VPN's device would not do: Linux ignores that binding in collect-metadata mode,
//! and for entries in another namespace. So a policy rule sends the tunnel's UDP port to a table of its own.

use crate::{
    common::default_prefix,
    desired::OverlayNode,
    objects::{Route, RouteKey, RouteKind, Rule, WantedNamespace},
    protection::{Protection, TunnelKind, VpnState},
};

/// The routing table for tunnel packets. The number spells "nt" in ASCII.
const TABLE: u32 = 0x6e74;
/// The policy rule's priority, ahead of the rules of wg-quick, Tailscale and strongSwan.
const PRIORITY: u32 = 110;

/// Adds the policy rule and its table to `host`, if the unencrypted tunnel exists and is confined to a VPN.
pub(crate) fn add_routes(host: &mut WantedNamespace, node: &OverlayNode, protection: &Protection) {
    let (Some(device), Some(state)) = (&protection.device, protection.vpn) else {
        return;
    };
    if !protection.receiving().contains(&TunnelKind::Plain) {
        return;
    }

    let everything = default_prefix(node.vtep);
    host.rules.insert(Rule {
        own: true,
        udp_port: Some(node.vxlan_port),
        ..Rule::new(PRIORITY, everything, TABLE)
    });

    // Two /1 routes through the VPN override an unreachable default route. If the device disappears, the kernel
    // removes them, and the default route keeps the packets from leaving by another table.
    let key = |to| RouteKey { table: TABLE, to };
    host.routes
        .insert(key(everything), Route::on_loopback(RouteKind::Unreachable));
    if state == VpnState::Up {
        for half in everything.subnets(1).into_iter().flatten() {
            host.routes.insert(key(half), Route::unicast(device, None, None));
        }
    }
}
