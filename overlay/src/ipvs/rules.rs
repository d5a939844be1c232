//! Policy routing of marked packets.

use super::marks;
use crate::{
    desired::OverlayNetwork,
    ebpf::{MAIN, default_of},
    objects::{Route, RouteKey, RouteKind, Rule, WantedNamespace},
    tc_filter::MaskedMark,
};

/// The routing table that delivers packets locally to IPVS.
const BALANCED: u32 = 110;

/// Adds the policy rules and tables for a network's families, in this order:
///
/// - Packets from IPVS are routed by destination. They keep their service mark, so the next rule would loop them.
/// - Other packets with a service mark are delivered locally, where IPVS takes them.
pub(super) fn marked(out: &mut WantedNamespace, network: &OverlayNetwork) {
    for subnet in network.subnets() {
        let all = default_of(subnet.addr());
        let mut rule = |priority, own, mark: MaskedMark, table| {
            out.rules.insert(Rule {
                from: all,
                mark: Some(mark),
                own,
                udp_port: None,
                blackhole_iif: None,
                table,
                priority,
            });
        };
        rule(890, true, marks::any(marks::SERVICE), MAIN);
        rule(900, false, marks::any(marks::SERVICE), BALANCED);
        let mut default = |table, route| {
            out.routes.insert(RouteKey { table, to: all }, route);
        };
        default(BALANCED, Route::ends(RouteKind::Local));
    }
}

/// Drops what `tunnel` brings from outside without a member's mark, as it does after the loss of its filters. Replies
/// would leave by the host's routes.
pub(super) fn only_marked_from_outside(out: &mut WantedNamespace, network: &OverlayNetwork, tunnel: &str) {
    let to_main = |priority, from, mark| Rule {
        priority,
        from,
        mark,
        own: false,
        udp_port: None,
        blackhole_iif: None,
        table: MAIN,
    };
    for subnet in network.subnets() {
        let all = default_of(subnet.addr());
        out.rules.extend([
            to_main(910, subnet.trunc(), None),
            to_main(911, all, Some(marks::any(marks::OUTSIDE))),
            Rule {
                blackhole_iif: Some(tunnel.to_owned()),
                table: 0,
                ..to_main(912, all, None)
            },
        ]);
    }
}
