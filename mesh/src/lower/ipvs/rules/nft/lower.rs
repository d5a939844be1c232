//! Compiles [`Rules`] to an nf_tables table.
//!
//! nf_tables is a register machine: each match loads a packet field into a register and compares it. Beside these
//! expressions, each rule gets the text that `nft` would print for it. A list becomes one set or map per family.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{
    super::{
        super::Family,
        rule::{
            Action, Device, Hook, List, ListEntry, ListKey, ListValue, Match, Rule, Rules, TableName, Transport,
            ValueKind, families_of,
        },
    },
    Comparison,
    Expression::{self, *},
    Field, FlowKey, Header, Keys, MetaKey, NftChain, NftRule, NftSet, NftTable, Register, Verdict, address_field,
};

/// `IFNAMSIZ` of linux/if.h.
const NAME_OCTETS: usize = 16;
/// `RTN_LOCAL` of linux/rtnetlink.h.
const RTN_LOCAL: u32 = 2;
/// `NF_CT_STATE_BIT` of nf_conntrack_common.h: established 2, related 4, new 8.
const STATE_ESTABLISHED_OR_RELATED: u32 = 2 | 4;
const STATE_NEW: u32 = 8;
const STATE_INVALID: u32 = 1;
/// `IP_CT_DIR_REPLY` of nf_conntrack_tuple_common.h.
const REPLY: u8 = 1;
/// `IPS_DST_NAT` of nf_conntrack_common.h.
const STATUS_TRANSLATED: u32 = 1 << 5;
/// `IPS_ASSURED`.
const STATUS_ASSURED: u32 = 1 << 2;
/// The address families of linux/netfilter.h.
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;
/// The offsets of the ports in a TCP, UDP or SCTP header.
const SOURCE_PORT_OFFSET: u32 = 0;
const DESTINATION_PORT_OFFSET: u32 = 2;

/// The register that every match and action starts with. None of them needs a value of the one before.
const REG0: Register = 0;
const REGISTER_OCTETS: u32 = 4;

/// The table of a namespace. It has no chains if there are no rules.
pub fn build_table(rules: &Rules) -> NftTable {
    let mut nft_table = NftTable::default();
    for ((table, hook), chain_rules) in &rules.chains {
        let mut lowered = Vec::new();
        for rule in chain_rules
            .iter()
            .filter(|rule| !rule.matches.contains(&Match::Iptables))
        {
            lower_rule(rule, rules, &mut nft_table, &mut lowered);
        }
        if !lowered.is_empty() {
            let chain = NftChain::new(*table, *hook, lowered);
            let suffix = if *hook == Hook::EarlyPostrouting { "-early" } else { "" };
            nft_table
                .chains
                .insert(format!("{table}-{}{suffix}", chain.hook_name), chain);
        }
    }
    nft_table
}

impl NftChain {
    /// A chain with the type and priority for `table` at `hook`.
    pub fn new(table: TableName, hook: Hook, rules: Vec<NftRule>) -> Self {
        // The numbers are `NF_INET_*` of linux/netfilter.h.
        let (number, hook_name) = match hook {
            Hook::Prerouting => (0, "prerouting"),
            Hook::Input => (1, "input"),
            Hook::Forward => (2, "forward"),
            Hook::Output => (3, "output"),
            Hook::EarlyPostrouting | Hook::Postrouting => (4, "postrouting"),
        };
        let kind = match (table, hook) {
            (TableName::Nat, _) => "nat",
            // In a `route` chain, changing the mark reroutes the packet.
            (TableName::Mangle, Hook::Output) => "route",
            _ => "filter",
        };

        // The priorities are `NF_IP_PRI_*` of linux/netfilter_ipv4.h.
        let priority = match (table, hook) {
            (TableName::Raw, _) => -300,
            (TableName::Mangle, _) => -150,
            // The first chain that translates a flow wins, and that must be the user's. iptables has 100, firewalld 110.
            (TableName::Nat, Hook::Postrouting) => 300,
            (TableName::Nat, Hook::EarlyPostrouting) => 99,
            // Run before iptables' -100. At equal priority the newer chain comes first, which may be Docker's
            // with the same port.
            (TableName::Nat, _) => -101,
            (TableName::Filter, _) => 0,
        };
        NftChain {
            kind,
            hook: number,
            hook_name,
            priority,
            rules,
        }
    }
}

/// Appends `rule` to `lowered`, once per family if it uses addresses or lists, and adds its sets to `table`.
///
/// A rule that names a missing list could match nothing, and is left out.
fn lower_rule(rule: &Rule, rules: &Rules, table: &mut NftTable, lowered: &mut Vec<NftRule>) {
    let lists = lists_used_by(rule);
    let families = families_of(rule);
    if families.len() == Family::ALL.len() && lists.is_empty() {
        lowered.push(build_rule(rule, rules, None));
        return;
    }

    for family in families {
        if rule.action == Action::RecordSource {
            table.sets.extend([seen_set(family)]);
        }
        for name in &lists {
            let Some(list) = rules.lists.get(name) else { continue };
            table
                .sets
                .entry(set_name(name, family))
                .or_insert_with(|| build_set(list, family));
        }
        if lists.iter().all(|name| rules.lists.contains_key(name)) {
            lowered.push(build_rule(rule, rules, Some(family)));
        }
    }
}

fn lists_used_by(rule: &Rule) -> Vec<&'static str> {
    let mut lists = Vec::new();
    for condition in &rule.matches {
        if let Match::Listed(name) | Match::NotListed(name) = condition {
            lists.push(*name);
        }
    }
    if let Action::AcceptBy(name)
    | Action::AcceptUntrackedBy(name)
    | Action::DropBy(name)
    | Action::MarkBy(name)
    | Action::TranslateBy(name) = rule.action
    {
        lists.push(name);
    }
    lists
}

pub(super) fn set_name(list: &str, family: Family) -> String {
    match family {
        Family::V4 => format!("{list}4"),
        Family::V6 => format!("{list}6"),
    }
}

/// The name and the definition of the set in which [`Action::RecordSource`] records addresses.
pub fn seen_set(family: Family) -> (String, NftSet) {
    let set = NftSet {
        key: vec![address_field(family)],
        dynamic: true,
        ..NftSet::default()
    };
    (set_name("seen", family), set)
}

/// Matches a TCP SYN or SYN-ACK: `tcp flags syn` in nft's syntax.
pub fn match_syn() -> [Expression; 5] {
    // RFC 9293, 3.1.
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u8 = 2;

    [
        Meta(MetaKey::Transport, REG0),
        Compare(REG0, Comparison::Is, vec![Transport::Tcp.number()]),
        Payload {
            header: Header::Transport,
            offset: FLAGS_OFFSET,
            length: 1,
            to: REG0,
        },
        And(REG0, vec![SYN]),
        Compare(REG0, Comparison::IsNot, vec![0]),
    ]
}

fn key_fields(key: ListKey, family: Family) -> Vec<Field> {
    let parts = [
        (key.from, address_field(family)),
        (key.to, address_field(family)),
        (key.transport, Field::Transport),
        (key.port, Field::Port),
    ];
    parts
        .into_iter()
        .filter(|(is_used, _)| *is_used)
        .map(|(_, field)| field)
        .collect()
}

fn build_set(list: &List, family: Family) -> NftSet {
    let value = match list.value_kind {
        ValueKind::Nothing => vec![],
        ValueKind::Marks => vec![Field::Mark],
        ValueKind::Targets => vec![address_field(family), Field::Port],
    };
    NftSet {
        key: key_fields(list.key, family),
        value,
        ranges: list.key.from,
        dynamic: false,
        elements: list
            .of(family)
            .filter_map(|(entry, value)| Some((encode_key(list.key, entry)?, encode_value(*value))))
            .collect(),
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Appends a field to a concatenation, in which each field fills whole registers.
fn push_padded(bytes: &mut Vec<u8>, field: &[u8]) {
    bytes.extend_from_slice(field);
    bytes.resize(bytes.len().next_multiple_of(REGISTER_OCTETS as usize), 0);
}

/// Encodes the first and last key that an entry covers. Returns `None` if it lacks a field of the list's key.
fn encode_key(key: ListKey, entry: &ListEntry) -> Option<Keys> {
    let mut exact = Vec::new();
    if key.to {
        push_padded(&mut exact, &octets(entry.to?));
    }
    if key.transport {
        push_padded(&mut exact, &[entry.transport?.number()]);
    }
    if key.port {
        push_padded(&mut exact, &entry.port?.to_be_bytes());
    }
    if !key.from {
        return Some((exact.clone(), exact));
    }

    // The source comes first, and is the only field that can be a range.
    let source = entry.from?;
    let first = [octets(source.network()), exact.clone()].concat();
    let last = [octets(source.broadcast()), exact].concat();
    Some((first, last))
}

fn encode_value(value: ListValue) -> Vec<u8> {
    match value {
        ListValue::Present => Vec::new(),
        ListValue::Mark(mark) => mark.to_ne_bytes().to_vec(),
        ListValue::To(address, port) => {
            let mut bytes = octets(address);
            push_padded(&mut bytes, &port.to_be_bytes());
            bytes
        }
    }
}

/// One of the two addresses in an IP header.
#[derive(Clone, Copy)]
enum Side {
    Source,
    Destination,
}

impl Side {
    fn keyword(self) -> &'static str {
        match self {
            Side::Source => "saddr",
            Side::Destination => "daddr",
        }
    }
}

/// Collects the expressions of one rule, and its text in nft's syntax.
struct RuleBuilder {
    expressions: Vec<Expression>,
    text: Vec<String>,
    /// The family to which the rule applies, or `None` for both.
    ///
    /// [`lower_rule`] sets it for every rule that uses an address or a list. The methods' defaults of IPv4 are
    /// therefore never used.
    family: Option<Family>,
    has_family_check: bool,
}

fn build_rule(rule: &Rule, rules: &Rules, family: Option<Family>) -> NftRule {
    let mut builder = RuleBuilder {
        expressions: Vec::new(),
        text: Vec::new(),
        family,
        has_family_check: false,
    };
    for condition in &rule.matches {
        builder.add_match(condition, rules);
    }
    builder.add_action(&rule.action, rules);
    NftRule::new(builder.text.join(" "), builder.expressions)
}

impl RuleBuilder {
    fn push_text(&mut self, text: impl Into<String>) {
        self.text.push(text.into());
    }

    /// Adds the family check once, before the first header read. It gets no text, as `ip daddr` and the like imply it.
    fn check_family(&mut self) {
        let Some(family) = self.family else { return };
        if self.has_family_check {
            return;
        }

        self.has_family_check = true;
        let number = match family {
            Family::V4 => NFPROTO_IPV4,
            Family::V6 => NFPROTO_IPV6,
        };
        self.expressions.push(Meta(MetaKey::Family, REG0));
        self.expressions.push(Compare(REG0, Comparison::Is, vec![number]));
    }

    /// Like [`Self::check_family`], but also shows the check in the text.
    fn check_family_explicitly(&mut self) {
        if let Some(family) = self.family
            && !self.has_family_check
        {
            self.push_text(match family {
                Family::V4 => "meta nfproto ipv4",
                Family::V6 => "meta nfproto ipv6",
            });
        }
        self.check_family();
    }

    fn ip_keyword(&self) -> &'static str {
        match self.family {
            Some(Family::V6) => "ip6",
            _ => "ip",
        }
    }

    fn load_address(&mut self, side: Side, to: Register) {
        // The header layouts of RFC 8200 and RFC 791.
        let (offset, length) = match (self.family, side) {
            (Some(Family::V6), Side::Source) => (8, 16),
            (Some(Family::V6), Side::Destination) => (24, 16),
            (_, Side::Source) => (12, 4),
            (_, Side::Destination) => (16, 4),
        };
        self.expressions.push(Payload {
            header: Header::Network,
            offset,
            length,
            to,
        });
    }

    fn load_port(&mut self, to: Register) {
        self.expressions.push(Payload {
            header: Header::Transport,
            offset: DESTINATION_PORT_OFFSET,
            length: 2,
            to,
        });
    }

    fn match_prefix(&mut self, side: Side, net: IpNet, comparison: Comparison) {
        self.check_family();

        let not = if comparison == Comparison::IsNot { "!= " } else { "" };
        let net = net.trunc();
        let is_single_address = net.prefix_len() == net.max_prefix_len();
        let shown = if is_single_address {
            net.addr().to_string()
        } else {
            net.to_string()
        };
        self.push_text(format!("{} {} {not}{shown}", self.ip_keyword(), side.keyword()));

        self.load_address(side, REG0);
        if !is_single_address {
            self.expressions.push(And(REG0, octets(net.netmask())));
        }
        self.expressions.push(Compare(REG0, comparison, octets(net.addr())));
    }

    /// Matches the name of the input or output device: `key` is [`MetaKey::In`] or [`MetaKey::Out`].
    fn match_device(&mut self, key: MetaKey, device: &Device, comparison: Comparison) {
        let not = if comparison == Comparison::IsNot { "!= " } else { "" };
        let word = if key == MetaKey::In { "iifname" } else { "oifname" };

        self.expressions.push(Meta(key, REG0));
        let octets = match device {
            Device::Named(name) => {
                self.push_text(format!("{word} {not}\"{name}\""));
                let mut octets = name.clone().into_bytes();
                octets.resize(NAME_OCTETS, 0);
                octets
            }
            Device::Prefix(name) => {
                self.push_text(format!("{word} {not}\"{name}*\""));
                name.clone().into_bytes()
            }
        };
        self.expressions.push(Compare(REG0, comparison, octets));
    }

    /// Matches if any of `bits` is set, in host byte order.
    fn match_any_bit(&mut self, bits: u32) {
        self.expressions.push(And(REG0, bits.to_ne_bytes().to_vec()));
        self.expressions.push(Compare(REG0, Comparison::IsNot, vec![0; 4]));
    }

    fn add_match(&mut self, condition: &Match, rules: &Rules) {
        match condition {
            Match::Nftables | Match::Iptables => {}
            Match::InFamily(_) => self.check_family_explicitly(),
            Match::In(device) => self.match_device(MetaKey::In, device, Comparison::Is),
            Match::NotIn(device) => self.match_device(MetaKey::In, device, Comparison::IsNot),
            Match::Out(device) => self.match_device(MetaKey::Out, device, Comparison::Is),
            Match::From(net) => self.match_prefix(Side::Source, *net, Comparison::Is),
            Match::To(net) => self.match_prefix(Side::Destination, *net, Comparison::Is),
            Match::NotTo(net) => self.match_prefix(Side::Destination, *net, Comparison::IsNot),
            Match::Port(transport, port) => self.match_port(*transport, *port),
            Match::SourcePort(transport, port) => self.match_source_port(*transport, *port),
            Match::Ports(transport, first, last) => self.match_port_range(*transport, *first, *last),
            Match::Local => {
                self.push_text("fib daddr type local");
                self.expressions.push(DestinationType(REG0));
                let local = RTN_LOCAL.to_ne_bytes().to_vec();
                self.expressions.push(Compare(REG0, Comparison::Is, local));
            }
            Match::New => {
                self.push_text("ct state new");
                self.expressions.push(Flow(FlowKey::State, REG0));
                self.match_any_bit(STATE_NEW);
            }
            Match::Established => {
                self.push_text("ct state established,related");
                self.expressions.push(Flow(FlowKey::State, REG0));
                self.match_any_bit(STATE_ESTABLISHED_OR_RELATED);
            }
            Match::Assured => {
                self.push_text("ct status assured");
                self.expressions.push(Flow(FlowKey::Status, REG0));
                self.match_any_bit(STATUS_ASSURED);
            }
            Match::Invalid => {
                self.push_text("ct state invalid");
                self.expressions.push(Flow(FlowKey::State, REG0));
                self.match_any_bit(STATE_INVALID);
            }
            Match::Translated => {
                self.push_text("ct status dnat");
                self.expressions.push(Flow(FlowKey::Status, REG0));
                self.match_any_bit(STATUS_TRANSLATED);
            }
            Match::ReplyFrom(address) => {
                self.check_family();
                self.push_text("ct direction reply");
                self.expressions.push(Flow(FlowKey::Direction, REG0));
                self.expressions.push(Compare(REG0, Comparison::Is, vec![REPLY]));
                self.add_match(&Match::OriginalDestination(*address), rules);
            }
            Match::OriginalDestination(address) => {
                self.check_family();
                let text = format!("ct original {} daddr {address}", self.ip_keyword());
                self.push_text(text);
                self.expressions
                    .push(Flow(FlowKey::FirstDestination(Family::of(*address)), REG0));
                self.expressions.push(Compare(REG0, Comparison::Is, octets(*address)));
            }
            Match::ReversePathFails => {
                self.push_text("fib saddr . iif oif missing");
                self.expressions.push(WayBack(REG0));
                // The kernel writes 0 or 1, to the whole register or to its first byte.
                self.expressions.push(Compare(REG0, Comparison::Is, vec![0; 4]));
            }
            Match::NotListed(name) => {
                if let Some(list) = rules.lists.get(name) {
                    let key_text = self.load_key(list.key);
                    let set = set_name(name, self.family.unwrap_or(Family::V4));
                    self.push_text(format!("{key_text} != @{set}"));
                    self.expressions.push(Lacks { set, key: REG0 });
                }
            }
            Match::Listed(name) => {
                if let Some(list) = rules.lists.get(name) {
                    self.match_set(name, list.key);
                }
            }
        }
    }

    /// Matches the port before the protocol: the kernel reads it without a call, and it rules out more packets.
    fn match_port(&mut self, transport: Transport, port: u16) {
        self.push_text(format!("th dport {port} meta l4proto {transport}"));
        self.load_port(REG0);
        self.expressions.extend([
            Compare(REG0, Comparison::Is, port.to_be_bytes().to_vec()),
            Meta(MetaKey::Transport, REG0),
            Compare(REG0, Comparison::Is, vec![transport.number()]),
        ]);
    }

    fn match_source_port(&mut self, transport: Transport, port: u16) {
        self.push_text(format!("{transport} sport {port}"));
        self.expressions.extend([
            Meta(MetaKey::Transport, REG0),
            Compare(REG0, Comparison::Is, vec![transport.number()]),
            Payload {
                header: Header::Transport,
                offset: SOURCE_PORT_OFFSET,
                length: 2,
                to: REG0,
            },
            Compare(REG0, Comparison::Is, port.to_be_bytes().to_vec()),
        ]);
    }

    fn match_port_range(&mut self, transport: Transport, first: u16, last: u16) {
        self.push_text(format!("{transport} dport {first}-{last}"));
        self.expressions.extend([
            Meta(MetaKey::Transport, REG0),
            Compare(REG0, Comparison::Is, vec![transport.number()]),
        ]);
        self.load_port(REG0);
        self.expressions.extend([
            Compare(REG0, Comparison::AtLeast, first.to_be_bytes().to_vec()),
            Compare(REG0, Comparison::AtMost, last.to_be_bytes().to_vec()),
        ]);
    }

    /// Loads a list's key into registers, and returns its nft syntax.
    fn load_key(&mut self, key: ListKey) -> String {
        if key.from || key.to {
            self.check_family();
        } else {
            self.check_family_explicitly();
        }

        let mut register = REG0;
        let mut parts = Vec::new();
        for (is_used, side) in [(key.from, Side::Source), (key.to, Side::Destination)] {
            if is_used {
                self.load_address(side, register);
                register += address_field(self.family.unwrap_or(Family::V4)).octets() / REGISTER_OCTETS;
                parts.push(format!("{} {}", self.ip_keyword(), side.keyword()));
            }
        }
        if key.transport {
            self.expressions.push(Meta(MetaKey::Transport, register));
            register += 1;
            parts.push("meta l4proto".to_owned());
        }
        if key.port {
            self.load_port(register);
            parts.push("th dport".to_owned());
        }
        parts.join(" . ")
    }

    fn match_set(&mut self, list: &str, key: ListKey) {
        let key_text = self.load_key(key);
        let set = set_name(list, self.family.unwrap_or(Family::V4));
        self.push_text(format!("{key_text} @{set}"));
        self.expressions.push(Lookup {
            set,
            key: REG0,
            value: None,
        });
    }

    fn add_action(&mut self, action: &Action, rules: &Rules) {
        match action {
            Action::Accept => self.add_verdict("accept", Verdict::Accept),
            Action::AcceptBy(name) => {
                self.add_match(&Match::Listed(name), rules);
                self.add_verdict("accept", Verdict::Accept);
            }
            Action::AcceptUntrackedBy(name) => {
                self.add_match(&Match::Listed(name), rules);
                self.add_action(&Action::NoTrack, rules);
                self.add_verdict("accept", Verdict::Accept);
            }
            Action::Drop => self.add_verdict("drop", Verdict::Drop),
            Action::DropBy(name) => {
                self.add_match(&Match::Listed(name), rules);
                self.add_verdict("drop", Verdict::Drop);
            }
            Action::RecordSource => {
                let (set, _) = seen_set(self.family.unwrap_or(Family::V4));
                self.push_text(format!("update @{set} {{ {} saddr }}", self.ip_keyword()));
                self.load_address(Side::Source, REG0);
                self.expressions.push(Update { set, key: REG0 });
            }
            Action::ClampMss(mss) => {
                self.push_text(format!("tcp flags syn tcp option maxseg size set {mss}"));
                self.expressions.extend(match_syn());
                self.expressions
                    .extend([Load(REG0, mss.to_be_bytes().to_vec()), SetMss(REG0)]);
            }
            Action::Return => self.add_verdict("return", Verdict::Return),
            Action::NoTrack => {
                self.push_text("notrack");
                self.expressions.push(NoTrack);
            }
            Action::Mark(mark) => {
                self.push_text(format!("meta mark set {mark:#x}"));
                self.expressions.push(Load(REG0, mark.to_ne_bytes().to_vec()));
                self.expressions.push(SetMark(REG0));
            }
            Action::MarkBy(name) => {
                if self.look_up_map(name, rules, "meta mark set") {
                    self.expressions.push(SetMark(REG0));
                    self.add_verdict("accept", Verdict::Accept);
                }
            }
            Action::TranslateBy(name) => {
                let family = self.family.unwrap_or(Family::V4);
                let statement = format!("dnat {} to", self.ip_keyword());
                if self.look_up_map(name, rules, &statement) {
                    let port_register = address_field(family).octets() / REGISTER_OCTETS;
                    self.expressions.push(Destination(family, REG0, port_register));
                }
            }
            Action::Source(address) => {
                let family = Family::of(*address);
                self.check_family_explicitly();
                let text = format!("snat {} to {address}", self.ip_keyword());
                self.push_text(text);
                self.expressions.push(Load(REG0, octets(*address)));
                self.expressions.push(Source(family, REG0));
            }
            Action::SourceIn(subnet) => {
                // A register holds four bytes, so this one follows an address of either family.
                const LAST: Register = REG0 + 4;
                self.check_family_explicitly();
                self.push_text(format!("snat {} to {subnet} persistent", self.ip_keyword()));
                self.expressions.extend([
                    Load(REG0, octets(subnet.network())),
                    Load(LAST, octets(subnet.broadcast())),
                    Expression::SourceRange(Family::of(subnet.addr()), REG0, LAST),
                ]);
            }
            Action::Translate(address) => {
                self.check_family_explicitly();
                self.push_text(format!("dnat {} to {address}", self.ip_keyword()));
                self.expressions.extend([
                    Load(REG0, octets(*address)),
                    DestinationAddress(Family::of(*address), REG0),
                ]);
            }
            Action::Masquerade => {
                self.push_text("masquerade");
                self.expressions.push(Masquerade);
            }
        }
    }

    fn add_verdict(&mut self, text: &str, verdict: Verdict) {
        self.push_text(text);
        self.expressions.push(Expression::Verdict(verdict));
    }

    /// Adds a map lookup. Returns false if the list does not exist.
    fn look_up_map(&mut self, list: &str, rules: &Rules, statement: &str) -> bool {
        let Some(definition) = rules.lists.get(list) else {
            return false;
        };
        let key_text = self.load_key(definition.key);
        let set = set_name(list, self.family.unwrap_or(Family::V4));
        self.push_text(format!("{statement} {key_text} map @{set}"));
        self.expressions.push(Lookup {
            set,
            key: REG0,
            value: Some(REG0),
        });
        true
    }
}
