//! A task's routes to the subnets of its own networks, and the rules that let it route via their addresses.
//!
//! The kernel accepts `ip route add ... via ADDRESS` only if an on-link route covers that address, and programs find
//! their subnet by such a route. But packets that follow it need a neighbour entry for each peer, and all namespaces of
//! a host share one limit, by default 1,024. So the on-link route exists, and other routes take its packets to the
//! node. The kernel ignores those when it checks a next hop. For example:
//!
//! ```text
//! 10.77.0.0/16 dev eth0 scope link
//! 10.77.0.0/17 via 169.254.1.1 dev eth0
//! 10.77.128.0/17 via 169.254.1.1 dev eth0
//! ```
//!
//! IPv6 would not ignore the two halves, and uses policy rules instead. A task with several interfaces needs further
//! rules, so that its source rules do not hide its own routes. This is their order:
//!
//! | priority | rule | lets win |
//! |---|---|---|
//! | 32760 | `from ADDRESS lookup NETWORK suppress_prefixlength 0` | the source's interface, for other networks |
//! | 32761 | IPv6: `iif lo lookup main suppress_prefixlength LENGTH` | the task's routes within a subnet |
//! | 32762 | IPv6: `iif lo lookup 0x6e000000` | the routes to the subnets via the node |
//! | 32763 | `from ADDRESS lookup main suppress_ifgroup default` | the task's routes on a further or shared interface |
//! | 32763 | `from ADDRESS lookup main suppress_ifgroup 110` | `main`, unless it leads out of such an interface |

use std::net::IpAddr;

use ipnet::IpNet;
use model::Vni;

use crate::{
    names,
    objects::{MAIN_TABLE, Route, RouteKey, Rule, Suppress, WantedNamespace},
};

/// The table with the IPv6 routes via the node. The tables of networks add their VNI, which is never 0.
const VIA_NODE_TABLE: u32 = 0x6e00_0000;
/// The group of a device that nobody has put into one.
const DEFAULT_GROUP: u32 = 0;

// These rules come shortly before `main` (32766), and so after those that a task adds.
const REPLY_PRIORITY: u32 = 32_760;
const NARROWER_ROUTE_PRIORITY: u32 = 32_761;
const VIA_NODE_PRIORITY: u32 = 32_762;
pub(crate) const OWN_ROUTE_PRIORITY: u32 = 32_763;

/// One address of a task.
pub(crate) struct TaskAddress {
    pub address: IpAddr,
    pub vni: Vni,
    /// The network's subnets in the family of `address`.
    pub subnets: Vec<IpNet>,
    /// The route through the task's default gateway on that network.
    pub via_node: Route,
    /// Whether netd's default route of this family uses the address's interface.
    pub has_default_route: bool,
}

impl TaskAddress {
    /// Whether a source rule leads its packets to a default route outside `main`, which hides the task's own routes.
    fn bypasses_main(&self) -> bool {
        !self.has_default_route || self.via_node.fallback
    }
}

/// Adds the routes and rules for all addresses of one task. `space` must have their interfaces.
pub(crate) fn add_routes_and_rules(space: &mut WantedNamespace, addresses: &[TaskAddress]) {
    for own in addresses.iter().filter(|own| own.bypasses_main()) {
        if let Some(link) = space.links.get_mut(&own.via_node.link) {
            link.is_grouped = true;
        }
    }

    for own in addresses {
        let is_sibling =
            |other: &&TaskAddress| other.vni != own.vni && other.address.is_ipv4() == own.address.is_ipv4();
        let others = Vec::from_iter(addresses.iter().filter(is_sibling));

        add_subnet_routes(space, own);
        keep_replies_on_interface(space, own, &others);
        if own.bypasses_main() {
            prefer_own_routes(space, own, &others);
        } else if !others.is_empty() {
            ignore_routes_of_other_networks(space, own);
        }
    }
    add_ipv6_rules(space, addresses);
}

fn add_subnet_routes(space: &mut WantedNamespace, own: &TaskAddress) {
    for &subnet in &own.subnets {
        let on_link = Route {
            via: None,
            ..own.via_node.clone()
        };
        space.routes.insert(RouteKey::main(subnet), on_link);
        for key in via_node_keys(subnet) {
            space.routes.insert(key, own.via_node.clone());
        }
    }
}

/// The routes that take the packets of a subnet's on-link route to the node.
pub(crate) fn via_node_keys(subnet: IpNet) -> Vec<RouteKey> {
    if subnet.addr().is_ipv6() {
        return vec![RouteKey {
            table: VIA_NODE_TABLE,
            to: subnet,
        }];
    }

    // fib_check_nh_v4_gw() of net/ipv4/fib_semantics.c skips routes with a gateway, however narrow they are.
    // A policy rule would slow every lookup down.
    let halves = subnet.subnets(subnet.prefix_len() + 1).into_iter().flatten();
    halves.map(RouteKey::main).collect()
}

/// Leads the task's IPv6 packets for its subnets to the node, unless it has added a narrower route.
///
/// ip6_route_check_nh() of net/ipv6/route.c takes the best route to a next hop, but matches no rule with `iif lo`.
fn add_ipv6_rules(space: &mut WantedNamespace, addresses: &[TaskAddress]) {
    let ipv6 = addresses.iter().filter(|own| own.address.is_ipv6());
    let Some(longest) = ipv6.flat_map(|own| &own.subnets).map(IpNet::prefix_len).max() else {
        return;
    };

    let everything = IpNet::V6(Default::default());
    space.rules.insert(Rule {
        own: true,
        suppress: Suppress::up_to(longest),
        ..Rule::new(NARROWER_ROUTE_PRIORITY, everything, MAIN_TABLE)
    });
    space.rules.insert(Rule {
        own: true,
        ..Rule::new(VIA_NODE_PRIORITY, everything, VIA_NODE_TABLE)
    });
}

/// Keeps the later rules from sending a reply to a peer in another of the task's networks out of that interface.
fn keep_replies_on_interface(space: &mut WantedNamespace, own: &TaskAddress, others: &[&TaskAddress]) {
    let table = names::table(own.vni);
    for &to in others.iter().flat_map(|other| &other.subnets) {
        space.routes.insert(RouteKey { table, to }, own.via_node.clone());
    }

    if others.is_empty() {
        return;
    }
    space.rules.insert(Rule {
        suppress: Suppress::up_to(0),
        ..Rule::new(REPLY_PRIORITY, own.address.into(), table)
    });
}

/// Lets a route in `main` win over the address's source rule, if that route uses a grouped interface.
///
/// Routes of other devices must not win: a reply to a client on a container's macvlan must still leave by the overlay.
fn prefer_own_routes(space: &mut WantedNamespace, own: &TaskAddress, others: &[&TaskAddress]) {
    let is_grouped = |name: &String| space.links.get(name).is_some_and(|link| link.is_grouped);
    let finds_other_default = others
        .iter()
        .any(|other| other.has_default_route && is_grouped(&other.via_node.link));

    space.rules.insert(Rule {
        suppress: Suppress {
            prefix_len: finds_other_default.then_some(0),
            group: Some(DEFAULT_GROUP),
        },
        ..Rule::new(OWN_ROUTE_PRIORITY, own.address.into(), MAIN_TABLE)
    });
}

/// Lets `main` decide for the interface with the default route, unless it leads out of a grouped interface.
///
/// A task may route via a gateway on another network. The replies of its published ports must not follow that route.
fn ignore_routes_of_other_networks(space: &mut WantedNamespace, own: &TaskAddress) {
    // The interface is grouped itself if another one has the default route of the other family.
    let is_grouped = space.links.get(&own.via_node.link).is_some_and(|link| link.is_grouped);
    space.rules.insert(Rule {
        suppress: Suppress {
            prefix_len: None,
            group: (!is_grouped).then_some(names::DEVICE_GROUP),
        },
        ..Rule::new(OWN_ROUTE_PRIORITY, own.address.into(), MAIN_TABLE)
    });
}
