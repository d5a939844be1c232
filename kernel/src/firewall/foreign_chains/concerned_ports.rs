//! Works out to which port numbers an administrator's forwarding rules may apply.
//!
//! The kernel evaluates the rules, so a needless port costs only speed, whereas a missing one is open. Therefore only a
//! rule's protocol and ports count here, and every other condition is taken to hold.

use std::{collections::BTreeSet, ops::RangeInclusive};

use mesh::{Family, filtered_ports::ConcernedPorts};
use model::Proto;

use super::{
    USER_CHAIN,
    chain_effect::{ForeignRule, RuleEffect},
    client_filters::Forwarding,
    condition::Condition,
};

/// Adds the ports that `table` concerns. A `family` of `None` means both. Clients arrive on `devices`.
pub(super) fn add_ports(
    mut table: Forwarding,
    family: Option<Family>,
    devices: &BTreeSet<String>,
    concerned: &mut ConcernedPorts,
) {
    let families = family.map_or(vec![Family::V4, Family::V6], |family| vec![family]);
    for proto in [Proto::Tcp, Proto::Udp, Proto::Sctp] {
        for ports in find_ports_of_user_chain(&table, proto) {
            for family in &families {
                concerned.insert(*family, proto, ports.clone());
            }
        }
    }

    // A long list of bans would exceed the limits of the next analysis, which then counts all further ports.
    table.chains.retain(|_, (name, _)| name != USER_CHAIN);

    // The other chains also hold the rules of Docker and of firewalls. They count only where they refuse chosen clients.
    for guard in table.guards(family, devices, &str::to_owned) {
        for family in &families {
            concerned.insert(*family, guard.proto, guard.first..=guard.last);
        }
    }
}

/// Finds the ports at which IPv6 would lead around `DOCKER-USER`: its IPv4 rules admit only chosen clients there, and
/// it has no IPv6 rule for them. Each table comes with its family.
pub(super) fn find_closed_to_ipv6(
    tables: &[(Option<Family>, Forwarding)],
    devices: &BTreeSet<String>,
) -> ConcernedPorts {
    let tables_of = |wanted| {
        tables
            .iter()
            .filter(move |(family, _)| *family == Some(wanted))
            .map(|(_, table)| table)
    };
    let mut closed = ConcernedPorts::default();
    for proto in [Proto::Tcp, Proto::Udp, Proto::Sctp] {
        for ports in tables_of(Family::V4).flat_map(|table| table.find_limited_ports(proto, devices)) {
            closed.insert(Family::V6, proto, ports);
        }
        for ports in tables_of(Family::V6).flat_map(|table| find_ports_of_user_chain(table, proto)) {
            closed.remove(Family::V6, proto, &ports);
        }
    }
    closed
}

fn find_ports_of_user_chain(table: &Forwarding, proto: Proto) -> Vec<RangeInclusive<u16>> {
    let mut pending = Vec::from_iter(table.find_user_chain());
    let mut visited = BTreeSet::new();
    let mut ports = Vec::new();

    while let Some(key) = pending.pop() {
        let Some((_, rules)) = table.chains.get(key).filter(|_| visited.insert(key)) else {
            continue;
        };
        for rule in rules.iter().filter(|rule| may_match_protocol(rule, proto)) {
            match (&rule.verdict, find_named_ports(rule)) {
                (RuleEffect::Accept | RuleEffect::Return, _) => {}
                // This includes a jump to an empty chain. A ban that fail2ban adds there then needs no help from netd.
                (_, Some(named)) => ports.extend(named),
                (RuleEffect::Jump(to) | RuleEffect::Goto(to), None) => pending.push(to),
                (_, None) => return Vec::from([0..=u16::MAX]),
            }
        }
    }
    ports
}

fn may_match_protocol(rule: &ForeignRule, proto: Proto) -> bool {
    let mut conditions = rule.conditions.iter();
    !conditions.any(|condition| matches!(condition, Condition::Protocol(number) if *number != proto.number()))
}

/// Returns the ports to which a rule is limited, or `None` if it tests none.
fn find_named_ports(rule: &ForeignRule) -> Option<Vec<RangeInclusive<u16>>> {
    let tests = rule.conditions.iter().filter_map(|condition| match condition {
        Condition::DestinationPort(ranges) => Some(ranges.clone()),
        _ => None,
    });
    tests.reduce(|first, second| {
        // nf_tables tests a range by its two bounds. But in host mode, `--dport` and `--ctorigdstport` see two different
        // numbers. So only a pair of bounds is intersected. Either test alone covers all that the rule matches.
        match (&first[..], &second[..]) {
            ([lower], [upper]) if *lower.end() == u16::MAX && *upper.start() == 0 && lower.start() <= upper.end() => {
                Vec::from([*lower.start()..=*upper.end()])
            }
            ([all], _) if *all == (0..=u16::MAX) => second,
            _ => first,
        }
    })
}
