//! Compiles one rule to expressions.
//!
//! nf_tables is a register machine: each match loads a packet field into a register and compares it. Beside these
//! expressions, each rule gets the text that `nft` would print for it.

use ipnet::IpNet;

use super::sets::{REGISTER_OCTETS, octets, seen_set, set_name};
use crate::{
    Family,
    rules::{
        Action, Device, ListKey, Match, Rule, Rules, Transport,
        nft::{
            Comparison,
            Expression::{self, *},
            FlowKey, Header, MetaKey, NftRule, Register, Verdict, address_field,
            clause::{self, DESTINATION_PORT, DESTINATION_V4, DESTINATION_V6, SOURCE_PORT, SOURCE_V4, SOURCE_V6},
        },
    },
};

/// `IFNAMSIZ` of linux/if.h.
const NAME_OCTETS: usize = 16;
/// `RTN_LOCAL` of linux/rtnetlink.h.
const RTN_LOCAL: u32 = 2;
/// `NF_CT_STATE_BIT` of nf_conntrack_common.h: established 2, related 4, new 8.
const STATE_ESTABLISHED_OR_RELATED: u32 = 2 | 4;
const STATE_NEW: u32 = 8;
const STATE_INVALID: u32 = 1;
/// `IPS_DST_NAT` of nf_conntrack_common.h.
const STATUS_TRANSLATED: u32 = 1 << 5;
/// `IPS_ASSURED`.
const STATUS_ASSURED: u32 = 1 << 2;
/// `IPS_CONFIRMED`.
const STATUS_CONFIRMED: u32 = 1 << 3;

/// The register that every match and action starts with. None of them needs a value of the one before.
const REG0: Register = 0;

/// Matches a TCP SYN or SYN-ACK: `tcp flags syn` in nft's syntax.
fn match_syn() -> [Expression; 5] {
    // RFC 9293, 3.1.
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u8 = 2;

    [
        Meta(MetaKey::Transport, REG0),
        Compare(REG0, Comparison::Is, vec![Transport::Tcp.number()]),
        clause::load(Header::Transport, FLAGS_OFFSET, 1),
        And(REG0, vec![SYN]),
        Compare(REG0, Comparison::IsNot, vec![0]),
    ]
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
#[derive(Default)]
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

/// Compiles a match that needs neither an address nor a list, for a rule that [`Rule`] cannot describe as a whole.
pub(in crate::rules::nft) fn compile_match(condition: &Match) -> Vec<Expression> {
    let mut builder = RuleBuilder::default();
    builder.add_match(condition, &Rules::default());
    builder.expressions
}

/// Compiles `rule` for one family, or for both.
///
/// `rules` must have each list that the rule uses. A lookup in a missing list is left out, which would widen the rule.
pub(super) fn build_rule(rule: &Rule, rules: &Rules, family: Option<Family>) -> NftRule {
    let mut builder = RuleBuilder {
        family,
        ..RuleBuilder::default()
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
        self.expressions.extend(clause::is_family(family));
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
        let (offset, length) = match (self.family, side) {
            (Some(Family::V6), Side::Source) => (SOURCE_V6, 16),
            (Some(Family::V6), Side::Destination) => (DESTINATION_V6, 16),
            (_, Side::Source) => (SOURCE_V4, 4),
            (_, Side::Destination) => (DESTINATION_V4, 4),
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
            offset: DESTINATION_PORT,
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
            Device::Prefix(name) | Device::PrefixExcept(name, _) => {
                self.push_text(format!("{word} {not}\"{name}*\""));
                name.clone().into_bytes()
            }
        };
        self.expressions.push(Compare(REG0, comparison, octets));

        if let Device::PrefixExcept(_, exceptions) = device {
            debug_assert_eq!(comparison, Comparison::Is, "one rule cannot negate {device:?}");
            for name in exceptions {
                self.match_device(key, &Device::named(name), Comparison::IsNot);
            }
        }
    }

    /// Matches if any of `bits`, in host byte order, is set in a field of conntrack.
    fn match_conntrack_bits(&mut self, text: &str, key: FlowKey, bits: u32) {
        self.push_text(text);
        self.expressions.push(Flow(key, REG0));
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
            Match::UdpBetween { port, length } => self.match_udp_between(*port, *length),
            Match::Ports(transport, first, last) => self.match_port_range(*transport, *first, *last),
            Match::Local => {
                self.push_text("fib daddr type local");
                self.expressions.push(DestinationType(REG0));
                let local = RTN_LOCAL.to_ne_bytes().to_vec();
                self.expressions.push(Compare(REG0, Comparison::Is, local));
            }
            Match::New => self.match_conntrack_bits("ct state new", FlowKey::State, STATE_NEW),
            Match::Request => {
                self.push_text("ct direction original");
                self.expressions.push(Flow(FlowKey::Direction, REG0));
                self.expressions
                    .push(Compare(REG0, Comparison::Is, vec![clause::ORIGINAL_DIRECTION]));
            }
            Match::Confirmed => self.match_conntrack_bits("ct status confirmed", FlowKey::Status, STATUS_CONFIRMED),
            Match::Established => self.match_conntrack_bits(
                "ct state established,related",
                FlowKey::State,
                STATE_ESTABLISHED_OR_RELATED,
            ),
            Match::Assured => self.match_conntrack_bits("ct status assured", FlowKey::Status, STATUS_ASSURED),
            Match::Invalid => self.match_conntrack_bits("ct state invalid", FlowKey::State, STATE_INVALID),
            Match::Translated => self.match_conntrack_bits("ct status dnat", FlowKey::Status, STATUS_TRANSLATED),
            Match::ReplyFrom(address) => {
                self.check_family();
                self.push_text("ct direction reply");
                self.expressions.push(Flow(FlowKey::Direction, REG0));
                self.expressions
                    .push(Compare(REG0, Comparison::Is, vec![clause::REPLY_DIRECTION]));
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
            Match::Marked(mark) => {
                self.push_text(format!("meta mark {mark:#x}"));
                self.expressions.push(Meta(MetaKey::Mark, REG0));
                self.expressions
                    .push(Compare(REG0, Comparison::Is, mark.to_ne_bytes().to_vec()));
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
            Match::ToListed(name) => {
                let destination = ListKey {
                    from: false,
                    to: true,
                    transport: false,
                    port: false,
                };
                self.match_set(name, destination);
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
        self.expressions.push(clause::equal(&port.to_be_bytes()));
        self.match_transport(transport);
    }

    fn match_transport(&mut self, transport: Transport) {
        self.expressions
            .extend(clause::meta_is(MetaKey::Transport, &[transport.number()]));
    }

    fn match_source_port(&mut self, transport: Transport, port: u16) {
        self.push_text(format!("{transport} sport {port}"));
        self.match_transport(transport);
        self.expressions.extend([
            clause::load(Header::Transport, SOURCE_PORT, 2),
            clause::equal(&port.to_be_bytes()),
        ]);
    }

    fn match_udp_between(&mut self, port: u16, length: Option<u16>) {
        // RFC 768.
        const LENGTH_OFFSET: u32 = 4;

        // The ports come first, since one comparison of both rules out nearly all other packets.
        self.push_text(format!("th sport {port} th dport {port} meta l4proto udp"));
        self.expressions.extend([
            clause::load(Header::Transport, SOURCE_PORT, 4),
            clause::equal(&[port.to_be_bytes(); 2].concat()),
        ]);
        self.match_transport(Transport::Udp);

        if let Some(length) = length {
            self.push_text(format!("udp length {length}"));
            self.expressions.extend([
                clause::load(Header::Transport, LENGTH_OFFSET, 2),
                clause::equal(&length.to_be_bytes()),
            ]);
        }
    }

    fn match_port_range(&mut self, transport: Transport, first: u16, last: u16) {
        self.push_text(format!("{transport} dport {first}-{last}"));
        self.match_transport(transport);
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
            Action::ClampMssToRoute => {
                self.push_text("tcp flags syn tcp option maxseg size set rt mtu");
                self.expressions.extend(match_syn());
                self.expressions.extend([RouteMss(REG0), SetMss(REG0)]);
            }
            Action::Return => self.add_verdict("return", Verdict::Return),
            Action::NoTrack => {
                self.push_text("notrack");
                self.expressions.push(NoTrack);
            }
            Action::ReturnUntracked => {
                self.add_action(&Action::NoTrack, rules);
                // In a base chain, accept only skips the rest of that chain.
                self.add_verdict("accept", Verdict::Accept);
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
            Action::SourceBy(name) => {
                let statement = format!("snat {} to", self.ip_keyword());
                if self.look_up_map(name, rules, &statement) {
                    self.expressions.push(Source(self.family.unwrap_or(Family::V4), REG0));
                }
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
