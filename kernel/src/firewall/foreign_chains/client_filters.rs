//! Works out which clients an administrator's forwarding rules keep from published ports.
//!
//! It follows the first packet of all clients at once through the chains, for each protocol, device and range of ports
//! that the rules tell apart. In doubt, a client counts as refused.
//!
//! The result is a list of [`PortGuard`]s: ranges of ports with their refused clients. Only refusals behind
//! a *selecting* rule count: one that names sources or ports, or stands in a chain reserved for the
//! administrator.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::RangeInclusive,
};

use mesh::Family;
use model::{Proto, address_set::AddressSet, api::PortGuard};

use super::{
    USER_CHAIN,
    chain_effect::{ForeignRule, MAX_JUMP_DEPTH, RuleEffect},
    condition::Condition,
    user_chain::{SWARM_BRIDGE, is_copy},
};

/// Docker and ufw leave these chains to the administrator.
const USER_CHAINS: [&str; 3] = ["DOCKER-USER", "ufw-user-forward", "ufw6-user-forward"];
/// A published port's packets leave through these under netd, and under Swarm. The devices of IPVS have the same prefix.
const OUTPUTS: [&str; 2] = [overlay::names::FILTER, SWARM_BRIDGE];
/// Name prefixes of the devices behind which this host's own guests are, and no clients.
const INNER_DEVICES: [&str; 5] = ["docker", "veth", "cni", "podman", "virbr"];
/// Bounds the work for a list of thousands of banned addresses, whose result would be too long anyway.
const MAX_STEPS: usize = 200_000;
/// Keeps one protocol from using up the guards that a node may report.
const MAX_GUARDS_PER_PROTOCOL: usize = PortGuard::MAX / 8;

/// A chain's name for people, and its rules.
type Chain = (String, Vec<ForeignRule>);

/// A base chain at the hook `prerouting` or `forward`, and the chains that it leads to.
pub(super) struct Forwarding {
    /// The base chain's key in `chains`.
    base: String,
    /// The chains, by the key with which jumps refer to them.
    pub(super) chains: BTreeMap<String, Chain>,
}

impl Forwarding {
    /// Reads the chain `base` and all chains that it reaches. Leaves out netd's own accept rules.
    pub(super) fn read<E>(base: &str, read: &mut dyn FnMut(&str) -> Result<Chain, E>) -> Result<Forwarding, E> {
        let mut chains = BTreeMap::new();
        let mut pending = vec![base.to_owned()];
        while let Some(key) = pending.pop() {
            if chains.contains_key(&key) {
                continue;
            }
            let (name, mut rules) = read(&key)?;
            rules.retain(|rule| {
                // The parsers keep a comment only if it is netd's mark.
                let is_foreign = rule.comment.is_none() || is_copy(rule);
                is_foreign && !rule.conditions.iter().any(names_other_output)
            });
            for rule in &rules {
                if let RuleEffect::Jump(to) | RuleEffect::Goto(to) = &rule.verdict {
                    pending.push(to.clone());
                }
            }
            chains.insert(key, (name, rules));
        }
        Ok(Forwarding {
            base: base.to_owned(),
            chains,
        })
    }

    /// Ignores the refusing rules that have a condition which netd does not understand. In prerouting, Docker
    /// and others drop by destination, and administrators by TCP's flags. Neither guards a port.
    pub(super) fn omit_unknown_refusals(&mut self) {
        let is_unknown_refusal =
            |rule: &ForeignRule| rule.verdict == RuleEffect::Refuse && rule.conditions.contains(&Condition::Unknown);
        for (_, rules) in self.chains.values_mut() {
            rules.retain(|rule| !is_unknown_refusal(rule));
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
        let end = match catch_all {
            Some(position) => position,
            None if policy_drops => rules.len(),
            None => return,
        };

        let jumps = |rule: &ForeignRule| matches!(rule.verdict, RuleEffect::Jump(_) | RuleEffect::Goto(_));
        let admits = |rule: &ForeignRule| rule.verdict == RuleEffect::Accept && rule.tests_source();
        if rules[..end].iter().any(admits) && !rules[..end].iter().any(jumps) {
            // A condition that every source meets turns the refusal into a selecting rule.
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

    /// Returns the refused clients of `family` (`None` for both), by protocol and range of ports.
    ///
    /// `devices` are those on which clients may arrive. `describe_chain` turns a chain's name into text for the
    /// user.
    pub(super) fn guards(
        &self,
        family: Option<Family>,
        devices: &BTreeSet<String>,
        describe_chain: &dyn Fn(&str) -> String,
    ) -> Vec<PortGuard> {
        let Some(selecting_chain) = self.first_selecting_chain() else {
            return Vec::new();
        };
        let [v4, v6] = AddressSet::families();
        let clients = match family {
            Some(Family::V4) => v4,
            Some(Family::V6) => v6,
            None => v4.union(&v6),
        };

        let ranges = self.port_ranges();
        let inputs = self.distinct_inputs(devices);
        let mut guards: Vec<PortGuard> = Vec::new();
        for proto in [Proto::Tcp, Proto::Udp, Proto::Sctp] {
            let mut steps = 0;
            let first_guard = guards.len();
            for &(first, last) in &ranges {
                // The rules treat all ports of a range alike, so the first stands for the rest.
                let walk = self.walk_port(&self.base, proto, first, &inputs, &clients, steps);
                steps = walk.steps;

                let is_too_complex = steps > MAX_STEPS
                    || walk.refused.ranges().len() > PortGuard::MAX_RANGES
                    || guards.len() - first_guard >= MAX_GUARDS_PER_PROTOCOL;
                if is_too_complex {
                    // Give up, and count all clients as refused on the remaining ports.
                    guards.push(PortGuard {
                        chains: describe_chain(selecting_chain),
                        proto,
                        first,
                        last: u16::MAX,
                        refused: clients.ranges().to_vec(),
                        exact: false,
                        names_swarm_bridge: false,
                        is_applied: true,
                    });
                    break;
                }

                let chains = Vec::from_iter(walk.chains.iter().map(|name| describe_chain(name))).join(", ");
                push_or_merge(
                    &mut guards,
                    PortGuard {
                        chains,
                        proto,
                        first,
                        last,
                        refused: walk.refused.ranges().to_vec(),
                        exact: !walk.is_uncertain,
                        names_swarm_bridge: walk.refused != walk.refused_under_netd,
                        is_applied: true,
                    },
                );
            }
        }
        guards
    }

    /// Returns the key of `DOCKER-USER`.
    pub(super) fn find_user_chain(&self) -> Option<&String> {
        self.chains
            .iter()
            .find(|(_, (name, _))| name == USER_CHAIN)
            .map(|(key, _)| key)
    }

    /// Returns the ports at which `DOCKER-USER` admits only chosen IPv4 clients, as opposed to banning some.
    ///
    /// That holds if it refuses most of a sample of addresses. Following all addresses through a list of bans would
    /// take quadratic time.
    pub(super) fn find_limited_ports(&self, proto: Proto, devices: &BTreeSet<String>) -> Vec<RangeInclusive<u16>> {
        let Some(user_chain) = self.find_user_chain() else {
            return Vec::new();
        };
        let sample = [31, 61, 91, 151, 211].map(|first| IpAddr::from([first, 0, 0, 1]));
        let clients = AddressSet::of_ranges(sample.map(|address| (address, address)));
        let inputs = self.distinct_inputs(devices);

        let mut limited = Vec::new();
        for (first, last) in self.port_ranges() {
            let walk = self.walk_port(user_chain, proto, first, &inputs, &clients, 0);
            if 2 * walk.refused_under_netd.ranges().len() > sample.len() {
                limited.push(first..=last);
            }
        }
        limited
    }

    /// Follows the packets of `clients` to one port through `chain`, for each pair of incoming and outgoing device.
    /// `steps` is the part of [`MAX_STEPS`] that earlier ports of the protocol have used up.
    fn walk_port(
        &self,
        chain: &str,
        proto: Proto,
        port: u16,
        inputs: &[&str],
        clients: &AddressSet,
        steps: usize,
    ) -> Walk<'_> {
        let mut walk = Walk {
            steps,
            ..Walk::default()
        };
        for output in OUTPUTS {
            for input in inputs {
                let packet = Packet {
                    proto,
                    port,
                    input,
                    output,
                };
                walk.follow(self, chain, &packet, clients.clone(), JumpPath::default());
            }
            if output == overlay::names::FILTER {
                walk.refused_under_netd = walk.refused.clone();
            }
        }
        walk
    }

    /// Finds a chain that selects packets for a refusal, whatever the rules before it accept. Most hosts have
    /// none.
    fn first_selecting_chain(&self) -> Option<&str> {
        let mut visited = BTreeSet::new();
        let mut pending = vec![(&self.base, None)];
        while let Some((key, selected_by)) = pending.pop() {
            let Some((name, rules)) = self.chains.get(key) else {
                continue;
            };
            if !visited.insert((key, selected_by)) {
                continue;
            }
            for rule in rules {
                let selected_by = selected_by.or(is_selecting(name, rule).then_some(name.as_str()));
                match &rule.verdict {
                    RuleEffect::Refuse if selected_by.is_some() => return selected_by,
                    RuleEffect::Jump(to) | RuleEffect::Goto(to) => pending.push((to, selected_by)),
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
                // The successor of the last port wraps to 0, which is a start anyway.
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
        for device in devices.iter().filter(|name| !is_guest_device(name)) {
            let matched_conditions = self
                .conditions()
                .map(|condition| matches!(condition, Condition::Input(name) if name.matches(device)));
            groups.insert(Vec::from_iter(matched_conditions), device.as_str());
        }
        groups.into_values().collect()
    }
}

/// Whether a condition limits its rule to another outgoing device than that of published ports. Such a rule
/// is about another program's containers, or about outbound traffic.
fn names_other_output(condition: &Condition) -> bool {
    matches!(condition, Condition::Output(device) if !OUTPUTS.iter().any(|name| device.matches(name)))
}

fn is_guest_device(device: &str) -> bool {
    // Docker names its bridges by 12 digits of their ids. Other bridges, such as br-lan, are uplinks.
    let is_id = |rest: &str| rest.len() == 12 && rest.bytes().all(|digit| digit.is_ascii_hexdigit());
    device == "lo"
        || device.strip_prefix("br-").is_some_and(is_id)
        || INNER_DEVICES.iter().any(|prefix| device.starts_with(prefix))
}

/// Joins the guard to the last one, if that has the ports before it and the same effect.
fn push_or_merge(guards: &mut Vec<PortGuard>, new: PortGuard) {
    if new.refused.is_empty() {
        return;
    }
    if let Some(previous) = guards.last_mut() {
        let is_adjacent = previous.proto == new.proto && previous.last.checked_add(1) == Some(new.first);
        let is_alike = previous.exact == new.exact && previous.names_swarm_bridge == new.names_swarm_bridge;
        if is_adjacent && previous.refused == new.refused && is_alike {
            previous.last = new.last;
            return;
        }
    }
    guards.push(new);
}

/// Tells an administrator's rule from a firewall's own catch-all, which published ports pass on both data paths.
fn is_selecting(chain: &str, rule: &ForeignRule) -> bool {
    USER_CHAINS.contains(&chain)
        || rule
            .conditions
            .iter()
            .any(|condition| matches!(condition, Condition::Source(_) | Condition::DestinationPort(_)))
}

/// Narrows `clients` to those that pass the rule's tests of family and source address.
fn matching_clients(rule: &ForeignRule, clients: &AddressSet) -> AddressSet {
    let mut matched = clients.clone();
    for condition in &rule.conditions {
        if let Condition::Family(sources) | Condition::Source(Some(sources)) = condition {
            matched = matched.intersection(sources);
        }
    }
    matched
}

/// A client's first packet.
struct Packet<'a> {
    proto: Proto,
    port: u16,
    input: &'a str,
    output: &'a str,
}

impl Packet<'_> {
    /// Returns false only if the packet is sure to fail the test. Addresses are left to [`matching_clients`].
    fn may_satisfy(&self, condition: &Condition) -> bool {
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
struct JumpPath<'a> {
    depth: usize,
    /// The chain of the first selecting rule.
    selected_by: Option<&'a str>,
    /// One of the rules has a condition that netd does not understand.
    is_uncertain: bool,
}

/// The findings for one protocol and range of ports.
#[derive(Default)]
struct Walk<'a> {
    refused: AddressSet,
    /// Those of `refused` that are refused on their way to netd's device.
    refused_under_netd: AddressSet,
    /// The chains that selected the refused clients.
    chains: BTreeSet<&'a str>,
    /// A condition that netd does not understand was on a selected path, so `refused` may be too large.
    is_uncertain: bool,
    /// The work done so far: one step for each rule, and one for each range of clients that met it.
    steps: usize,
}

impl<'a> Walk<'a> {
    /// Sends `packet` from all `clients` through the chain `key`, and records the refused ones. Returns the
    /// clients that may come back to the calling chain.
    fn follow(
        &mut self,
        table: &'a Forwarding,
        key: &str,
        packet: &Packet<'_>,
        mut clients: AddressSet,
        path: JumpPath<'a>,
    ) -> AddressSet {
        let Some((name, rules)) = table.chains.get(key) else {
            return clients;
        };
        if path.depth > MAX_JUMP_DEPTH {
            return clients;
        }

        let mut returned = AddressSet::default();
        for rule in rules {
            self.steps += 1 + clients.ranges().len();
            if self.steps > MAX_STEPS {
                break;
            }
            if !rule.conditions.iter().all(|condition| packet.may_satisfy(condition)) {
                continue;
            }

            let matched = matching_clients(rule, &clients);
            if matched.is_empty() {
                continue;
            }

            let has_unknown_condition = rule
                .conditions
                .iter()
                .any(|condition| matches!(condition, Condition::Source(None) | Condition::Unknown));
            let path = JumpPath {
                depth: path.depth + 1,
                selected_by: path.selected_by.or(is_selecting(name, rule).then_some(name.as_str())),
                is_uncertain: path.is_uncertain || has_unknown_condition,
            };

            // The clients that this rule keeps from the chain's later rules.
            let mut leaving = matched.clone();
            match &rule.verdict {
                RuleEffect::Next | RuleEffect::Elsewhere | RuleEffect::Redirect(_) => continue,
                // A firewall's own catch-all, which published ports pass.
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

            self.is_uncertain |= path.is_uncertain && path.selected_by.is_some();
            // A rule with an unknown condition may not match, so its clients meet the later rules too.
            if !has_unknown_condition {
                clients = clients.without(&leaving);
            }
        }
        clients.union(&returned)
    }
}
