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
