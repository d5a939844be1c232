//! Works out which clients an administrator's forwarding rules keep from published ports.
//!
//! It follows the first packet of all clients at once through the chains, for each protocol, device and range of ports
//! that the rules tell apart. In doubt, a client counts as refused.

use std::collections::{BTreeMap, BTreeSet};

use mesh::lower::ipvs::Family;
use model::{Proto, address_set::AddressSet, api::PortGuard};

use super::{
    chain_effect::{DEPTH, ForeignRule, RuleEffect},
    condition::Condition,
};

/// Docker and ufw leave these chains to the administrator.
const USER_CHAINS: [&str; 3] = ["DOCKER-USER", "ufw-user-forward", "ufw6-user-forward"];
/// A published port's packets leave through these under Swarm, and under IPVS.
const OUTPUTS: [&str; 2] = ["docker_gwbridge", overlay::names::HOST_PREFIX];
/// Name prefixes of the devices behind which this host's own guests are, and no clients.
const INNER_DEVICES: [&str; 5] = ["docker", "veth", "cni", "podman", "virbr"];
/// Bounds the work for a list of thousands of banned addresses, whose result would be too long anyway.
const MAX_STEPS: usize = 200_000;

/// A chain's name for people, and its rules.
type Chain = (String, Vec<ForeignRule>);

/// A base chain at the hook `prerouting` or `forward`, and the chains that it leads to.
pub(super) struct Forwarding {
    base: String,
    chains: BTreeMap<String, Chain>,
}

impl Forwarding {
    pub(super) fn read<E>(base: &str, read: &mut dyn FnMut(&str) -> Result<Chain, E>) -> Result<Forwarding, E> {
        let (mut chains, mut due) = (BTreeMap::new(), vec![base.to_owned()]);
        while let Some(key) = due.pop() {
            if chains.contains_key(&key) {
                continue;
            }
            let (name, mut rules) = read(&key)?;
            // A rule for another outgoing device is about another program's containers, or about the way out.
            let leads_elsewhere = |c: &Condition| matches!(c, Condition::Output(device) if !OUTPUTS.iter().any(|name| device.matches(name)));
            rules.retain(|rule| rule.comment.is_none() && !rule.conditions.iter().any(leads_elsewhere));
            for rule in &rules {
                if let RuleEffect::Jump(to) | RuleEffect::Goto(to) = &rule.verdict {
                    due.push(to.clone());
                }
            }
            chains.insert(key, (name, rules));
        }
        Ok(Forwarding {
            base: base.to_owned(),
            chains,
        })
    }

    /// In prerouting, Docker and others drop by destination, and administrators by TCP's flags. Neither guards a port.
    pub(super) fn omit_unread_refusals(&mut self) {
        for (_, rules) in self.chains.values_mut() {
            rules.retain(|rule| rule.verdict != RuleEffect::Refuse || !rule.conditions.contains(&Condition::Unknown));
        }
    }

    /// Counts the base chain's catch-all as the administrator's, if it follows rules that accept chosen sources.
    /// The chains of Docker, ufw and firewalld jump elsewhere first.
    pub(super) fn close_allow_list(&mut self, policy_drops: bool) {
        let Some((_, rules)) = self.chains.get_mut(&self.base) else {
            return;
        };
        let catch_all = rules
            .iter()
            .position(|rule| rule.always && rule.verdict == RuleEffect::Refuse);
        let Some(end) = catch_all.or(policy_drops.then_some(rules.len())) else {
            return;
        };
        let jumps = |rule: &ForeignRule| matches!(rule.verdict, RuleEffect::Jump(_) | RuleEffect::Goto(_));
        let admits = |rule: &ForeignRule| {
            rule.verdict == RuleEffect::Accept && rule.conditions.iter().any(|c| matches!(c, Condition::Source(_)))
        };
        if rules[..end].iter().any(admits) && !rules[..end].iter().any(jumps) {
            let [v4, v6] = AddressSet::families();
            let all_others = ForeignRule {
                handle: 0,
                always: true,
                conditions: vec![Condition::Source(Some(v4.union(&v6)))],
                verdict: RuleEffect::Refuse,
                comment: None,
            };
            rules.insert(end, all_others);
        }
    }

    /// `devices` are those on which clients may arrive. `title` words a chain's name.
    pub(super) fn guards(
        &self,
        family: Option<Family>,
        devices: &BTreeSet<String>,
        title: &dyn Fn(&str) -> String,
    ) -> Vec<PortGuard> {
        let Some(suspect) = self.first_selecting_chain() else {
            return Vec::new();
        };
        let [v4, v6] = AddressSet::families();
        let clients = match family {
            Some(Family::V4) => v4,
            Some(Family::V6) => v6,
            None => v4.union(&v6),
        };
        let (ranges, inputs) = (self.port_ranges(), self.distinct_inputs(devices));
        let mut guards: Vec<PortGuard> = Vec::new();
        for proto in [Proto::Tcp, Proto::Udp, Proto::Sctp] {
            let (mut steps, before) = (0, guards.len());
            for &(first, last) in &ranges {
                let mut walk = Walk {
                    steps,
                    ..Walk::default()
                };
                for (input, output) in inputs.iter().flat_map(|input| OUTPUTS.map(|output| (input, output))) {
                    let packet = Packet {
                        proto,
                        port: first,
                        input,
                        output,
                    };
                    walk.follow(self, &self.base, &packet, clients.clone(), Path::default());
                }
                steps = walk.steps;
                if steps > MAX_STEPS
                    || walk.refused.ranges().len() > PortGuard::MAX_RANGES
                    || guards.len() - before >= PortGuard::MAX / 8
                {
                    guards.push(PortGuard {
                        chains: title(suspect),
                        proto,
                        first,
                        last: u16::MAX,
                        refused: clients.ranges().to_vec(),
                        exact: false,
                    });
                    break;
                }
                let chains = Vec::from_iter(walk.chains.iter().map(|name| title(name))).join(", ");
                append(
                    &mut guards,
                    PortGuard {
                        chains,
                        proto,
                        first,
                        last,
                        refused: walk.refused.ranges().to_vec(),
                        exact: !walk.has_doubt,
                    },
                );
            }
        }
        guards
    }

    /// A chain that selects packets for a refusal, whatever the rules before it accept. Most hosts have none.
    fn first_selecting_chain(&self) -> Option<&str> {
        let (mut seen, mut due) = (BTreeSet::new(), vec![(&self.base, None)]);
        while let Some((key, selected_by)) = due.pop() {
            let Some((name, rules)) = self.chains.get(key).filter(|_| seen.insert((key, selected_by))) else {
                continue;
            };
            for rule in rules {
                let selected_by = selected_by.or(selects(name, rule).then_some(name.as_str()));
                match &rule.verdict {
                    RuleEffect::Refuse if selected_by.is_some() => return selected_by,
                    RuleEffect::Jump(to) | RuleEffect::Goto(to) => due.push((to, selected_by)),
                    _ => {}
                }
            }
        }
        None
    }

    fn conditions(&self) -> impl Iterator<Item = &Condition> {
        self.chains
            .values()
            .flat_map(|(_, rules)| rules)
            .flat_map(|rule| &rule.conditions)
    }

    /// All ports, in ranges within which no rule makes a difference.
    fn port_ranges(&self) -> Vec<(u16, u16)> {
        let mut starts = BTreeSet::from([0]);
        for condition in self.conditions() {
            if let Condition::DestinationPort(ranges) = condition {
                starts.extend(
                    ranges
                        .iter()
                        .flat_map(|range| [*range.start(), range.end().wrapping_add(1)]),
                );
            }
        }
        let ends = starts.iter().skip(1).map(|next| next - 1).chain([u16::MAX]);
        starts.iter().copied().zip(ends).collect()
    }

    /// One of each group of devices that the rules treat alike.
    fn distinct_inputs<'a>(&self, devices: &'a BTreeSet<String>) -> Vec<&'a str> {
        let mut groups = BTreeMap::new();
        for device in devices.iter().filter(|name| !is_inner(name)) {
            let answers = self
                .conditions()
                .map(|c| matches!(c, Condition::Input(name) if name.matches(device)));
            groups.insert(Vec::from_iter(answers), device.as_str());
        }
        groups.into_values().collect()
    }
}

fn is_inner(device: &str) -> bool {
    // Docker names its bridges by 12 digits of their ids. Other bridges, such as br-lan, are uplinks.
    let is_id = |rest: &str| rest.len() == 12 && rest.bytes().all(|digit| digit.is_ascii_hexdigit());
    device == "lo"
        || device.strip_prefix("br-").is_some_and(is_id)
        || INNER_DEVICES.iter().any(|prefix| device.starts_with(prefix))
}

/// Joins the guard to the last one, if that has the ports before it and the same effect.
fn append(guards: &mut Vec<PortGuard>, new: PortGuard) {
    match guards.last_mut() {
        _ if new.refused.is_empty() => {}
        Some(old)
            if old.last.checked_add(1) == Some(new.first)
                && (old.proto, &old.refused, old.exact) == (new.proto, &new.refused, new.exact) =>
        {
            old.last = new.last
        }
        _ => guards.push(new),
    }
}

/// Tells an administrator's rule from a firewall's own catch-all, which published ports pass on both data paths.
fn selects(chain: &str, rule: &ForeignRule) -> bool {
    USER_CHAINS.contains(&chain)
        || rule
            .conditions
            .iter()
            .any(|c| matches!(c, Condition::Source(_) | Condition::DestinationPort(_)))
}

/// A client's first packet.
struct Packet<'a> {
    proto: Proto,
    port: u16,
    input: &'a str,
    output: &'a str,
}

impl Packet<'_> {
    fn may_meet(&self, condition: &Condition) -> bool {
        match condition {
            Condition::Input(name) => name.matches(self.input),
            Condition::Protocol(number) => *number == self.proto.number(),
            Condition::DestinationPort(ranges) => ranges.iter().any(|range| range.contains(&self.port)),
            Condition::State(passes) => *passes,
            Condition::Output(name) => name.matches(self.output),
            Condition::Family(_) | Condition::Source(_) | Condition::Translated | Condition::Unknown => true,
        }
    }
}

/// The rules that have led to a chain.
#[derive(Clone, Copy, Default)]
struct Path<'a> {
    depth: usize,
    selected_by: Option<&'a str>,
    has_doubt: bool,
}

#[derive(Default)]
struct Walk<'a> {
    refused: AddressSet,
    chains: BTreeSet<&'a str>,
    has_doubt: bool,
    steps: usize,
}

impl<'a> Walk<'a> {
    /// Returns the clients that may come back to the calling chain.
    fn follow(
        &mut self,
        table: &'a Forwarding,
        key: &str,
        packet: &Packet<'_>,
        mut clients: AddressSet,
        path: Path<'a>,
    ) -> AddressSet {
        let Some((name, rules)) = table.chains.get(key).filter(|_| path.depth <= DEPTH) else {
            return clients;
        };
        let mut returned = AddressSet::default();
        for rule in rules {
            self.steps += 1 + clients.ranges().len();
            if self.steps > MAX_STEPS {
                break;
            }
            if !rule.conditions.iter().all(|condition| packet.may_meet(condition)) {
                continue;
            }
            let matched = rule
                .conditions
                .iter()
                .fold(clients.clone(), |matched, condition| match condition {
                    Condition::Family(sources) | Condition::Source(Some(sources)) => matched.intersection(sources),
                    _ => matched,
                });
            if matched.is_empty() {
                continue;
            }
            let is_unread = rule
                .conditions
                .iter()
                .any(|c| matches!(c, Condition::Source(None) | Condition::Unknown));
            let path = Path {
                depth: path.depth + 1,
                selected_by: path.selected_by.or(selects(name, rule).then_some(name.as_str())),
                has_doubt: path.has_doubt || is_unread,
            };
            let mut leaving = matched.clone();
            match &rule.verdict {
                RuleEffect::Next | RuleEffect::Elsewhere => continue,
                RuleEffect::Refuse if path.selected_by.is_none() => continue,
                RuleEffect::Refuse => {
                    self.refused = self.refused.union(&matched);
                    self.chains.extend(path.selected_by);
                }
                RuleEffect::Accept => {}
                RuleEffect::Return => returned = returned.union(&matched),
                RuleEffect::Jump(to) => leaving = leaving.without(&self.follow(table, to, packet, matched, path)),
                RuleEffect::Goto(to) => returned = returned.union(&self.follow(table, to, packet, matched, path)),
            }
            self.has_doubt |= path.has_doubt && path.selected_by.is_some();
            if !is_unread {
                clients = clients.without(&leaving);
            }
        }
        clients.union(&returned)
    }
}
