//! Keeps the routes of netd from carrying packets past a task's kill switch or gateway.
//!
//! A program that closes the way out changes the default route of the table `main`. It does not know of two further
//! kinds: those in the tables of a task on several networks, and the fallback behind a container runtime's route.
//! Likewise, one that changes the route to a subnet does not know of the routes that lead that subnet via the node.
//!
//! No policy rule can depend on a route's absence from `main`, or on its next hop. So wherever a table's default
//! route is needed only for replies, it leads to the *reply hop*: a next hop that is no gateway. The data paths return
//! the replies of services before they look at the next hop, and drop the rest. That holds while netd is stopped.
//!
//! | `main` leads the outside | the default route in an interface's table |
//! |---|---|
//! | through that interface | leads to the reply hop, or is absent so that `main` decides |
//! | to a gateway on another interface | leads to the reply hop |
//! | through another interface otherwise | leads to the node, since a program may bind to this interface's address |
//! | into a tunnel, or nowhere | is absent |
//!
//! Only the third case needs a reaction of netd when the task closes its way out. So does the first case beside a
//! container runtime's device, whose subnet the table reaches through the node.
//!
//! netd's source rules come last before `main`. So `ip rule add` without a priority, as wg-quick uses it, puts a rule
//! ahead of them. For a socket that is bound to a device and has no route, Linux takes every IPv4 address to be on the
//! link. The node does not answer that ARP request.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use model::Mac;

use super::way_out::{Exit, WayOut, find_way_out};
use crate::{
    handover::{Handover, ObjectKey},
    names,
    objects::{MAIN_TABLE, ObservedNamespace, Route, RouteKey, Rule, WantedNamespace},
    on_link,
};

const REPLY_HOP4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 3);
const REPLY_HOP6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 3);
/// It names 0.0.0.0 as the next hop, which no endpoint has.
const REPLY_HOP_MAC: Mac = Mac([0x02, 0x6e, 0, 0, 0, 0]);

/// The objects for a namespace, given the routes that its task has now.
pub(super) struct Adapted {
    pub(super) wanted: WantedNamespace,
    /// The wanted routes that must stay out of the namespace for now.
    pub(super) bypasses: BTreeSet<RouteKey>,
}

/// Adapts `wanted` to the task's routes.
pub(super) fn adapt_to_task(record: &mut Handover, wanted: &WantedNamespace, observed: &ObservedNamespace) -> Adapted {
    // A runtime that disconnects one of its networks removes the device too. netd's fallback is meant for that case.
    record
        .runtime_defaults
        .retain(|_, link| observed.links.contains_key(link));

    let removed_subnets = record.removed_subnets(wanted).into_iter();
    let mut adapted = Adapted {
        wanted: wanted.clone(),
        bypasses: removed_subnets.flat_map(on_link::via_node_keys).collect(),
    };
    for (key, ours) in &wanted.routes {
        if key.table != MAIN_TABLE || key.to.prefix_len() > 0 {
            continue;
        }
        let way_out = find_way_out(record, key, ours, wanted, observed);
        if ours.fallback {
            adapted.withhold_fallback(record, key, &way_out);
        }

        for table in find_source_tables(key, ours, wanted) {
            let neighbour = (table.via_node.link.clone(), table.reply_hop());
            adapted.wanted.neighbours.insert(neighbour, REPLY_HOP_MAC);

            let WayOut::Open(exit) = &way_out else {
                adapted.withhold_default(&table);
                continue;
            };
            if exit.link == table.via_node.link {
                if !table.hides_main(record) {
                    adapted.adapt_table_of_exit(&table, exit, ours, observed);
                }
                continue;
            }
            if exit.link != ours.link && wanted.links.contains_key(exit.link) {
                adapted.ignore_exit(&table, exit);
            }
            if exit.uses_gateway {
                adapted.carry_only_replies(&table);
            } else {
                // Programs may bind to this address to reach the outside.
                adapted.wanted.routes.insert(table.default, table.via_node);
            }
        }
    }
    adapted
}

/// The routing table for packets from one address of a task.
struct SourceTable<'a> {
    default: RouteKey,
    via_node: Route,
    /// The rule that lets routes of `main` win over the table's default route.
    main_rule: &'a Rule,
    /// The later rule that leads to the table.
    table_rule: &'a Rule,
}

impl SourceTable<'_> {
    fn reply_hop(&self) -> IpAddr {
        if self.default.to.addr().is_ipv4() {
            REPLY_HOP4.into()
        } else {
            REPLY_HOP6.into()
        }
    }

    /// Whether the task has deleted only the first of the two rules, so that the table gets all packets of the address.
    fn hides_main(&self, record: &Handover) -> bool {
        record.removed.contains(&ObjectKey::rule(self.main_rule))
            && !record.removed.contains(&ObjectKey::rule(self.table_rule))
    }
}

/// Lists the tables in the family of `key`, which is netd's default route `ours` in `main`.
fn find_source_tables<'a>(key: &RouteKey, ours: &Route, wanted: &'a WantedNamespace) -> Vec<SourceTable<'a>> {
    let with_priority = |priority| wanted.rules.iter().filter(move |rule| rule.priority == priority);
    with_priority(names::TASK_RULE_PRIORITY)
        .filter(|rule| key.to.contains(&rule.from))
        .filter_map(|rule| {
            let default = RouteKey {
                table: rule.table,
                to: key.to,
            };
            Some(SourceTable {
                // Only the table of the interface with `ours` may lack a default route.
                via_node: wanted.routes.get(&default).unwrap_or(ours).clone(),
                default,
                table_rule: rule,
                main_rule: with_priority(on_link::OWN_ROUTE_PRIORITY).find(|other| other.from == rule.from)?,
            })
        })
        .collect()
}

impl Adapted {
    /// Keeps the fallback from waiting behind another default route, whose deletion would expose it.
    fn withhold_fallback(&mut self, record: &mut Handover, key: &RouteKey, way_out: &WayOut<'_>) {
        let object = ObjectKey::route(key);
        if matches!(way_out, WayOut::Deleted | WayOut::Replaced) || record.runtime_defaults.contains_key(&object) {
            self.bypasses.insert(key.clone());
        }
        // `ip route replace` has missed the fallback because of its metric. It must not return when the tunnel dies.
        if matches!(way_out, WayOut::Replaced) {
            record.removed.insert(object);
        }
    }

    /// Adapts the table of the interface by which `main` leads out.
    fn adapt_table_of_exit(
        &mut self,
        table: &SourceTable<'_>,
        exit: &Exit<'_>,
        ours: &Route,
        observed: &ObservedNamespace,
    ) {
        // The table also leads to the subnets of a runtime's devices, where the host may be.
        let has_other_subnet = ours.fallback
            && observed.foreign_routes.iter().any(|route| {
                let is_elsewhere = route
                    .link
                    .as_ref()
                    .is_some_and(|link| !self.wanted.links.contains_key(link));
                is_elsewhere && table.default.to.contains(&route.key.to)
            });

        if exit.link != ours.link {
            // Its rule may skip the default route of `main`, which must decide all the same.
            self.withhold_default(table);
        } else if exit.uses_gateway || !has_other_subnet {
            self.carry_only_replies(table);
        }
    }

    fn withhold_default(&mut self, table: &SourceTable<'_>) {
        self.wanted.routes.insert(table.default.clone(), table.via_node.clone());
        self.bypasses.insert(table.default.clone());
    }

    fn carry_only_replies(&mut self, table: &SourceTable<'_>) {
        let route = Route {
            via: Some(table.reply_hop()),
            ..table.via_node.clone()
        };
        self.wanted.routes.insert(table.default.clone(), route);
    }

    /// Keeps replies from following `main` out of another of netd's interfaces, where their source is forged.
    fn ignore_exit(&mut self, table: &SourceTable<'_>, exit: &Exit<'_>) {
        let mut rule = table.main_rule.clone();
        if rule.suppress.group == Some(names::DEVICE_GROUP) {
            return;
        }

        // A detach deletes the original rule, which matches this one only if it has named no other length.
        self.wanted.rules.remove(&rule);
        rule.suppress.prefix_len.get_or_insert(exit.prefix_len);
        self.wanted.rules.insert(rule);
    }
}
