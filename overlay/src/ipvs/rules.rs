//! The policy routing rules (`ip rule`) in a network's own namespace, which route packets by their [`marks`].

use super::marks;
use crate::{
    common::default_prefix,
    desired::OverlayNetwork,
    objects::{MAIN_TABLE, Route, RouteKey, RouteKind, Rule, WantedNamespace},
};

/// The routing table that delivers packets locally to IPVS.
const IPVS_TABLE: u32 = 110;

// The kernel tries rules in ascending order of priority.
const FROM_IPVS_PRIORITY: u32 = 890;
const TO_IPVS_PRIORITY: u32 = 900;
const INTERNAL_SOURCE_PRIORITY: u32 = 910;
const MARKED_EXTERNAL_PRIORITY: u32 = 911;
const BLACKHOLE_PRIORITY: u32 = 912;

/// Adds the policy rules and tables for a network's families, in this order:
///
/// - Packets from IPVS are routed by destination. They keep their service mark, so the next rule would loop them.
/// - Other packets with a service mark are delivered locally, where IPVS takes them.
pub(super) fn route_service_marks(space: &mut WantedNamespace, network: &OverlayNetwork) {
    let mark = Some(marks::any(marks::SERVICE));
    for subnet in network.subnets() {
        let everything = default_prefix(subnet.addr());
        space.rules.insert(Rule {
            mark,
            own: true,
            ..Rule::new(FROM_IPVS_PRIORITY, everything, MAIN_TABLE)
        });
        space.rules.insert(Rule {
            mark,
            ..Rule::new(TO_IPVS_PRIORITY, everything, IPVS_TABLE)
        });

        let key = RouteKey {
            table: IPVS_TABLE,
            to: everything,
        };
        space.routes.insert(key, Route::on_loopback(RouteKind::Local));
    }
}

/// Drops packets of external clients that arrive on the device `tunnel` without the sending node's mark.
///
/// The mark is missing if the device has lost its tc filters. Replies would then leave by the host's routes
/// instead of the tunnel.
pub(super) fn drop_unmarked_external(space: &mut WantedNamespace, network: &OverlayNetwork, tunnel: &str) {
    for subnet in network.subnets() {
        let everything = default_prefix(subnet.addr());
        space.rules.extend([
            Rule::new(INTERNAL_SOURCE_PRIORITY, subnet.trunc(), MAIN_TABLE),
            Rule {
                mark: Some(marks::any(marks::OUTSIDE)),
                ..Rule::new(MARKED_EXTERNAL_PRIORITY, everything, MAIN_TABLE)
            },
            // A blackhole rule has no table.
            Rule {
                blackhole_iif: Some(tunnel.to_owned()),
                ..Rule::new(BLACKHOLE_PRIORITY, everything, 0)
            },
        ]);
    }
}
