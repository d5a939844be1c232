//! Renders rules for iptables-legacy: `iptables-legacy-restore --noflush` changes one table at a time, atomically.
//!
//! netd's rules are in chains `NETD-*`, reached by one jump at the top of a built-in chain, or at the end of
//! `POSTROUTING`. The last rule of each chain has the chain's hash as a comment. That distinguishes netd's chains
//! from foreign ones, and old versions from new.
//! Lines match the output of `iptables-save` 1.8.

mod saved;
mod tree;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    net::IpAddr,
};

use ipnet::IpNet;

pub use self::saved::{OccupiedChain, RestoreRun, Saved, change, change_between, plan_removal};
use super::{
    fingerprint,
    rule::{Action, Device, Hook, List, ListEntry, ListValue, Match, Rule, Rules, TableName, Transport, families_of},
};
use crate::{Family, mark::MARK_BASE};

pub const CHAIN_PREFIX: &str = "NETD-";
/// Comment of the rules in the kernel's own chains that lead into ours.
pub const JUMP_COMMENT: &str = "netd";
/// The chain of [`Hook::EarlyPostrouting`]. Like its jump, its name comes before `NETD-POSTROUTING`.
const EARLY_CHAIN: &str = "NETD-EARLY-SNAT";
const NO_TRACK: &str = "-j CT --notrack";
/// The top byte of a mark, which is that of [`MARK_BASE`] in every service's mark.
const MARK_KIND_MASK: u32 = 0xff00_0000;

/// The chains of one table and family.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Chains {
    /// Rules by chain, without `-A CHAIN`; the last one is the chain's hash.
    pub ours: BTreeMap<String, Vec<String>>,
    /// The kernel's chains that lead into one of ours, each with that chain.
    pub jumps: BTreeSet<(&'static str, String)>,
}

/// The rules of a namespace, by table and family. Tables without a rule are absent.
///
/// # Panics
///
/// If a rule has a match that only nf_tables can express, and is not marked with [`Match::Nftables`].
pub fn build_tables(rules: &Rules) -> BTreeMap<(TableName, Family), Chains> {
    let mut tables: BTreeMap<(TableName, Family), Chains> = BTreeMap::new();
    for ((table, hook), chain) in &rules.chains {
        for family in [Family::V4, Family::V6] {
            let mut lines = Vec::new();
            let mut list_chains = BTreeMap::new();
            for rule in chain.iter().filter(|rule| families_of(rule).contains(&family)) {
                // An accept would end the whole table, and so skip the administrator's rules in `DOCKER-USER`.
                if *hook == Hook::Forward && rule.action == Action::Accept {
                    let rule = Rule::new(rule.matches.clone(), Action::Return);
                    render_rule(&rule, rules, family, &mut lines, &mut list_chains);
                } else {
                    render_rule(rule, rules, family, &mut lines, &mut list_chains);
                }
            }
            if lines.is_empty() {
                continue;
            }

            let chains = tables.entry((*table, family)).or_default();
            let name = match hook {
                Hook::EarlyPostrouting => EARLY_CHAIN.to_owned(),
                _ => format!("{CHAIN_PREFIX}{}", hook.as_str()),
            };
            chains.jumps.insert((hook.as_str(), name.clone()));
            chains.ours.insert(name, lines);
            chains.ours.append(&mut list_chains);
        }
    }

    for chains in tables.values_mut() {
        for (name, lines) in &mut chains.ours {
            let hash = fingerprint([name.as_str()].into_iter().chain(lines.iter().map(String::as_str)));
            lines.push(format!("-m comment --comment \"{hash}\" -j RETURN"));
        }
    }
    tables
}

/// The rule that leads from one of the kernel's chains into one of ours.
fn jump_rule(to: &str) -> String {
    format!("-m comment --comment {JUMP_COMMENT} -j {to}")
}

/// Renders the tables as `iptables-save` would.
pub fn format_tables(tables: &BTreeMap<(TableName, Family), Chains>) -> String {
    let mut text = String::new();
    for family in [Family::V4, Family::V6] {
        for ((table, _), chains) in tables.iter().filter(|((_, table_family), _)| *table_family == family) {
            let program = match family {
                Family::V4 => "iptables",
                Family::V6 => "ip6tables",
            };
            let _ = writeln!(text, "# {program}\n*{table}");
            for name in chains.ours.keys() {
                let _ = writeln!(text, ":{name} - [0:0]");
            }
            for (hook, to) in &chains.jumps {
                let _ = writeln!(text, "-A {hook} {}", jump_rule(to));
            }
            for (name, lines) in &chains.ours {
                for line in lines {
                    let _ = writeln!(text, "-A {name} {line}");
                }
            }
            text.push_str("COMMIT\n");
        }
    }
    text
}

/// The chains that implement lookups in lists: their rules, by chain name.
type ListChains = BTreeMap<String, Vec<String>>;

/// Appends the iptables rules for `rule` in one family to `lines`, and the chains that they jump to to `list_chains`.
fn render_rule(rule: &Rule, rules: &Rules, family: Family, lines: &mut Vec<String>, list_chains: &mut ListChains) {
    if rule.matches.contains(&Match::Nftables) {
        return;
    }
    // Leaving a match out would widen the rule.
    assert!(rule.matches.iter().all(can_express), "iptables cannot express {rule:?}");

    for entry in expand_list_match(rule, rules, family) {
        let mut matches = RuleMatches::default();
        rule.matches.iter().for_each(|condition| matches.add(condition, family));
        if let Some(entry) = entry {
            matches.add_entry(entry);
        }

        if matches!(rule.action, Action::AcceptUntrackedBy(_) | Action::ReturnUntracked) {
            lines.push(matches.line(NO_TRACK));
        }
        let target = match &rule.action {
            Action::Accept => "-j ACCEPT".to_owned(),
            Action::Drop => "-j DROP".to_owned(),
            Action::Return | Action::ReturnUntracked => "-j RETURN".to_owned(),
            Action::NoTrack => NO_TRACK.to_owned(),
            Action::Mark(mark) => set_mark(*mark),
            Action::Source(address) => format!("-j SNAT --to-source {address}"),
            Action::SourceIn(subnet) => format!(
                "-j SNAT --to-source {}-{} --persistent",
                subnet.network(),
                subnet.broadcast()
            ),
            Action::Translate(address) => format!("-j DNAT --to-destination {address}"),
            Action::Masquerade => "-j MASQUERADE".to_owned(),
            Action::RecordSource => record_source(family),
            Action::ClampMss(mss) => format!("-p tcp -m tcp --tcp-flags SYN SYN -j TCPMSS --set-mss {mss}"),
            Action::ClampMssToRoute => "-p tcp -m tcp --tcp-flags SYN SYN -j TCPMSS --clamp-mss-to-pmtu".to_owned(),
            Action::AcceptBy(name)
            | Action::DropBy(name)
            | Action::AcceptUntrackedBy(name)
            | Action::MarkBy(name)
            | Action::SourceBy(name)
            | Action::TranslateBy(name) => {
                let Some(chain) = rules
                    .lists
                    .get(name)
                    .and_then(|list| render_list(name, list, &rule.action, family, list_chains))
                else {
                    // The list has no entry of this family, so no packet could match.
                    continue;
                };
                format!("-j {chain}")
            }
        };

        lines.push(matches.line(&target));
        if matches!(rule.action, Action::MarkBy(_)) {
            // Skip the rest of the chain if the list has set a service mark.
            lines.push(format!("-m mark --mark {MARK_BASE:#x}/{MARK_KIND_MASK:#x} -j RETURN"));
        }
    }
}

fn can_express(condition: &Match) -> bool {
    match condition {
        Match::NotListed(_) | Match::ToListed(_) => false,
        Match::In(device) | Match::NotIn(device) | Match::Out(device) => !matches!(device, Device::PrefixExcept(..)),
        _ => true,
    }
}

/// Returns one item for each iptables rule that `rule` becomes: each entry of the list that it matches on, or a
/// single `None` if it matches on no list. An empty or missing list yields no rule.
fn expand_list_match<'a>(rule: &Rule, rules: &'a Rules, family: Family) -> Vec<Option<&'a ListEntry>> {
    for condition in &rule.matches {
        if let Match::Listed(name) = condition {
            let Some(list) = rules.lists.get(name) else {
                return Vec::new();
            };
            return list.of(family).map(|(entry, _)| Some(entry)).collect();
        }
    }
    vec![None]
}

/// The name of the list in `/proc/net/xt_recent` that [`Action::RecordSource`] fills.
pub fn recent_list(family: Family) -> &'static str {
    match family {
        Family::V4 => "netd-seen4",
        Family::V6 => "netd-seen6",
    }
}

fn record_source(family: Family) -> String {
    let mask = match family {
        Family::V4 => IpAddr::from([u8::MAX; 4]),
        Family::V6 => IpAddr::from([u8::MAX; 16]),
    };
    format!("-m recent --set --name {} --mask {mask} --rsource", recent_list(family))
}

fn set_mark(mark: u32) -> String {
    format!("-j MARK --set-xmark {mark:#x}/0xffffffff")
}

/// Renders a list as a tree of chains. Returns the name of its root, or `None` if it has no entry of this family.
fn render_list(
    name: &str,
    list: &List,
    action: &Action,
    family: Family,
    list_chains: &mut ListChains,
) -> Option<String> {
    let leaf = |(entry, value): (&ListEntry, &ListValue)| {
        let target = match value {
            ListValue::Present if matches!(action, Action::DropBy(_)) => "-j DROP".to_owned(),
            ListValue::Present => "-j ACCEPT".to_owned(),
            ListValue::Mark(mark) => set_mark(*mark),
            ListValue::From(address) => format!("-j SNAT --to-source {address}"),
            ListValue::To(IpAddr::V4(address), port) => format!("-j DNAT --to-destination {address}:{port}"),
            ListValue::To(IpAddr::V6(address), port) => format!("-j DNAT --to-destination [{address}]:{port}"),
        };
        (*entry, target)
    };
    let leaves: Vec<_> = list.of(family).map(leaf).collect();
    if leaves.is_empty() {
        return None;
    }
    let root = format!("{CHAIN_PREFIX}{}", name.to_ascii_uppercase());
    tree::build_tree(&root, leaves, list_chains);
    Some(root)
}

/// The matches of a rule, in the order that iptables-save prints them.
#[derive(Debug, Clone, Default)]
struct RuleMatches {
    from: Option<String>,
    to: Option<String>,
    input: Option<String>,
    output: Option<String>,
    port: Option<String>,
    mark: Option<String>,
    rest: Vec<&'static str>,
    conntrack_addresses: Vec<String>,
}

/// The match for a prefix, or `None` if it covers all addresses.
fn prefix_match(flag: &str, net: IpNet) -> Option<String> {
    (net.prefix_len() > 0).then(|| format!("{flag} {}", net.trunc()))
}

fn device_match(flag: &str, device: &Device) -> String {
    match device {
        Device::Named(name) => format!("{flag} {name}"),
        Device::Prefix(name) | Device::PrefixExcept(name, _) => format!("{flag} {name}+"),
    }
}

fn port_match(transport: Transport, from: u16, to: u16) -> String {
    let range = if from == to {
        from.to_string()
    } else {
        format!("{from}:{to}")
    };
    format!("-p {transport} -m {transport} --dport {range}")
}

fn udp_between_match(port: u16, udp_length: Option<u16>, family: Family) -> String {
    let ports = format!("-p udp -m udp --sport {port} --dport {port}");
    let Some(udp_length) = udp_length else {
        return ports;
    };

    // The match `length` counts the IP header too.
    let ip_header = match family {
        Family::V4 => 20,
        Family::V6 => 40,
    };
    format!("{ports} -m length --length {}", u32::from(udp_length) + ip_header)
}

impl RuleMatches {
    fn add(&mut self, condition: &Match, family: Family) {
        match condition {
            // Each family has its own program, and the caller adds a list's entries.
            Match::InFamily(_) | Match::Listed(_) | Match::Nftables | Match::Iptables => {}
            // `can_express` rules these out.
            Match::NotListed(_) | Match::ToListed(_) => {}
            Match::In(device) => self.input = Some(device_match("-i", device)),
            Match::NotIn(device) => self.input = Some(device_match("! -i", device)),
            Match::Out(device) => self.output = Some(device_match("-o", device)),
            Match::From(net) => self.from = prefix_match("-s", *net),
            Match::To(net) => self.to = prefix_match("-d", *net),
            Match::NotTo(net) => self.to = prefix_match("! -d", *net),
            Match::Port(transport, port) => self.port = Some(port_match(*transport, *port, *port)),
            Match::SourcePort(transport, port) => {
                self.port = Some(format!("-p {transport} -m {transport} --sport {port}"))
            }
            Match::UdpBetween { port, length } => self.port = Some(udp_between_match(*port, *length, family)),
            Match::Ports(transport, first, last) => self.port = Some(port_match(*transport, *first, *last)),
            Match::Local => self.rest.push("-m addrtype --dst-type LOCAL"),
            Match::New => self.rest.push("-m conntrack --ctstate NEW"),
            Match::Request => self.rest.push("-m conntrack --ctdir ORIGINAL"),
            Match::Confirmed => self.rest.push("-m conntrack --ctstatus CONFIRMED"),
            Match::Established => self.rest.push("-m conntrack --ctstate RELATED,ESTABLISHED"),
            Match::Assured => self.rest.push("-m conntrack --ctstatus ASSURED"),
            Match::Invalid => self.rest.push("-m conntrack --ctstate INVALID"),
            Match::Translated => self.rest.push("-m conntrack --ctstate DNAT"),
            Match::ReplyFrom(address) => self
                .conntrack_addresses
                .push(format!("-m conntrack --ctorigdst {address} --ctdir REPLY")),
            Match::OriginalDestination(address) => self
                .conntrack_addresses
                .push(format!("-m conntrack --ctorigdst {address}")),
            Match::Marked(mark) => self.mark = Some(format!("-m mark --mark {mark:#x}")),
            Match::ReversePathFails => self.rest.push("-m rpfilter --invert"),
        }
    }

    fn add_entry(&mut self, entry: &ListEntry) {
        if let Some(from) = entry.from {
            self.from = prefix_match("-s", from);
        }
        if let Some(to) = entry.to {
            self.to = prefix_match("-d", to.into());
        }
        self.port = match (entry.transport, entry.port) {
            (Some(transport), Some(port)) => Some(port_match(transport, port, port)),
            (Some(transport), None) => Some(format!("-p {transport}")),
            (None, _) => self.port.take(),
        };
    }

    /// Formats the whole rule, with `target` (such as `-j DROP`) at its end.
    fn line(&self, target: &str) -> String {
        let parts = [&self.from, &self.to, &self.input, &self.output, &self.port, &self.mark];
        let parts = parts.into_iter().flatten().map(String::as_str);
        let rest = self
            .conntrack_addresses
            .iter()
            .map(String::as_str)
            .chain(self.rest.iter().copied());
        let all: Vec<&str> = parts.chain(rest).chain([target]).collect();
        all.join(" ")
    }
}
