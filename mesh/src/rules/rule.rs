//! A description of packet rules that is independent of nf_tables and iptables.
//!
//! [`super::host`] and [`super::sandbox`] write their rules in these types, and [`super::nft`] and
//! [`super::iptables`] render them. A [`List`] is a lookup table that rules refer to by name. It becomes a set or
//! map in nf_tables, and a tree of chains in iptables.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use ipnet::IpNet;
use model::Proto;

use crate::{Family, mark::Mark};

/// A transport protocol with ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Transport {
    Tcp,
    Udp,
    /// Its header has the ports at the same offsets as TCP and UDP (RFC 9260, 3.1).
    Sctp,
}

impl Transport {
    /// IP protocol number (IANA).
    pub const fn number(self) -> u8 {
        match self {
            Transport::Tcp => 6,
            Transport::Udp => 17,
            Transport::Sctp => 132,
        }
    }

    pub fn from_number(number: u8) -> Option<Self> {
        [Transport::Tcp, Transport::Udp, Transport::Sctp]
            .into_iter()
            .find(|transport| transport.number() == number)
    }
}

impl From<Proto> for Transport {
    fn from(proto: Proto) -> Self {
        match proto {
            Proto::Tcp => Transport::Tcp,
            Proto::Udp => Transport::Udp,
            Proto::Sctp => Transport::Sctp,
        }
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Transport::Tcp => "tcp",
            Transport::Udp => "udp",
            Transport::Sctp => "sctp",
        })
    }
}

/// An iptables table name. It determines the order of rules within a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TableName {
    /// Before connection tracking.
    Raw,
    /// Sets marks, before any translation.
    Mangle,
    /// Translates addresses. It sees only the first packet of a flow.
    Nat,
    Filter,
}

impl TableName {
    pub const ALL: [TableName; 4] = [TableName::Raw, TableName::Mangle, TableName::Nat, TableName::Filter];

    pub const fn as_str(self) -> &'static str {
        match self {
            TableName::Raw => "raw",
            TableName::Mangle => "mangle",
            TableName::Nat => "nat",
            TableName::Filter => "filter",
        }
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A netfilter hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hook {
    Prerouting,
    /// Only for `raw`. iptables has no INPUT chain there and uses PREROUTING, so a rule set must not use both hooks.
    Input,
    Forward,
    Output,
    /// Only for `nat`. Comes before other programs' rules for SNAT, whereas `Postrouting` comes after them.
    EarlyPostrouting,
    Postrouting,
}

impl Hook {
    /// The name of iptables' built-in chain for this hook.
    pub const fn as_str(self) -> &'static str {
        match self {
            Hook::Prerouting | Hook::Input => "PREROUTING",
            Hook::Forward => "FORWARD",
            Hook::Output => "OUTPUT",
            Hook::EarlyPostrouting | Hook::Postrouting => "POSTROUTING",
        }
    }
}

/// Selects devices by name or by name prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Device {
    Named(String),
    Prefix(String),
    /// The devices with this prefix, except for the named ones.
    ///
    /// A rule must not negate it. iptables cannot express it, since a rule there has only one match for each device.
    PrefixExcept(String, BTreeSet<String>),
}

impl Device {
    pub fn named(name: &str) -> Self {
        Device::Named(name.to_owned())
    }

    pub fn prefix(name: &str) -> Self {
        Device::Prefix(name.to_owned())
    }

    /// Selects the devices with `prefix`, except for those among `foreign`.
    pub fn prefix_except(prefix: &str, foreign: &BTreeSet<String>) -> Self {
        let exceptions = foreign.iter().filter(|name| name.starts_with(prefix));
        Device::PrefixExcept(prefix.to_owned(), exceptions.cloned().collect())
    }
}

/// A condition on a packet. A rule applies if all of its matches hold.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// The packet has this address family. Matches with addresses imply theirs.
    InFamily(Family),
    /// Input device. At [`Hook::Postrouting`] this needs Linux 5.7.
    In(Device),
    /// Any other input device.
    NotIn(Device),
    /// Output device.
    Out(Device),
    /// The source is in this prefix.
    From(IpNet),
    /// The destination is in this prefix.
    To(IpNet),
    /// The destination is outside this prefix.
    NotTo(IpNet),
    /// Its destination port.
    Port(Transport, u16),
    SourcePort(Transport, u16),
    /// A UDP datagram whose source and destination port are both `port`. `length` includes the UDP header.
    UdpBetween {
        port: u16,
        length: Option<u16>,
    },
    /// The destination port is in this inclusive range.
    Ports(Transport, u16, u16),
    /// The destination is a local address. This costs a FIB lookup, so use it only for a flow's first packet.
    Local,
    /// Conntrack state new.
    New,
    /// The packet comes from the side that has begun its flow.
    Request,
    /// The packet is not the first of its flow.
    Confirmed,
    /// Conntrack state established or related.
    Established,
    /// Conntrack has seen the flow's handshake end, or a lasting exchange of datagrams. Implies `Established`.
    Assured,
    /// Conntrack fits the packet into no flow, so NAT leaves it as it is.
    Invalid,
    /// The flow was DNATed here.
    Translated,
    /// It is a reply in a flow that began with a packet to this address.
    ReplyFrom(IpAddr),
    /// Its flow began with a packet to this address.
    OriginalDestination(IpAddr),
    /// The packet has exactly this mark.
    Marked(Mark),
    /// The reverse-path check fails.
    ReversePathFails,
    /// The packet matches an entry of the named list.
    Listed(&'static str),
    /// The packet matches no entry of the named list. iptables cannot express that, so the rule needs `Nftables` too.
    NotListed(&'static str),
    /// The destination is in one of the source prefixes of the named list. iptables cannot express that.
    ToListed(&'static str),
    /// Restricts the rule to nf_tables.
    Nftables,
    /// Restricts the rule to iptables.
    Iptables,
}

/// The action on a matching packet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Lets the packet pass this table. A forwarded packet still meets the rules of other programs.
    Accept,
    /// Accepts the packet if it is in the named list. Unlike [`Match::Listed`], this suits long lists in iptables.
    AcceptBy(&'static str),
    /// Like `AcceptBy`, and exempts the packet from conntrack. iptables exempts it even if it is not in the list.
    AcceptUntrackedBy(&'static str),
    Drop,
    /// Drops the packet if it is in the named list, which no other action may use.
    DropBy(&'static str),
    /// Records the packet's source, for netd to read later, and continues. The rule must match on a list.
    RecordSource,
    /// Lowers the maximum segment size in a TCP SYN or SYN-ACK to this many bytes, and continues.
    ClampMss(u16),
    /// Like `ClampMss`, to the size that fits the routes to the packet's destination and to its source.
    ClampMssToRoute,
    /// Skips the rest of the chain.
    Return,
    /// Exempts the packet from conntrack and continues.
    NoTrack,
    /// Exempts the packet from conntrack, and skips the rest of the chain.
    ReturnUntracked,
    /// Sets the mark and continues.
    Mark(Mark),
    /// If the packet is in a list, sets that entry's service mark and skips the rest of the chain.
    MarkBy(&'static str),
    /// DNATs to the destination in the packet's list entry, if any.
    TranslateBy(&'static str),
    /// DNATs to this address, and keeps the port.
    Translate(IpAddr),
    /// SNATs to this address.
    Source(IpAddr),
    /// SNATs to the source in the packet's list entry, if any.
    SourceBy(&'static str),
    /// SNATs to an address of this subnet, chosen by a hash of the source address alone.
    SourceIn(IpNet),
    /// SNATs to the output device's address.
    Masquerade,
}

/// An action for the packets that satisfy all `matches`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub matches: Vec<Match>,
    pub action: Action,
}

impl Rule {
    pub fn new(matches: impl IntoIterator<Item = Match>, action: Action) -> Self {
        Rule {
            matches: matches.into_iter().collect(),
            action,
        }
    }
}

/// The families that a rule can match. Empty if its matches contradict each other.
pub fn families_of(rule: &Rule) -> BTreeSet<Family> {
    let mut families = BTreeSet::from(Family::ALL);
    for condition in &rule.matches {
        let required = match condition {
            Match::InFamily(family) => *family,
            Match::From(net) | Match::To(net) | Match::NotTo(net) => Family::of(net.addr()),
            Match::ReplyFrom(address) | Match::OriginalDestination(address) => Family::of(*address),
            _ => continue,
        };
        families.retain(|family| *family == required);
    }

    if let Action::Source(address) | Action::Translate(address) = &rule.action {
        families.retain(|family| *family == Family::of(*address));
    }
    if let Action::SourceIn(subnet) = &rule.action {
        families.retain(|family| *family == Family::of(subnet.addr()));
    }
    families
}

/// The packet fields that form a list's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListKey {
    /// The source address, which entries match by prefix.
    pub from: bool,
    /// Its destination.
    pub to: bool,
    /// Its transport protocol.
    pub transport: bool,
    /// Destination port; requires `transport`.
    pub port: bool,
}

/// An entry of a list. Fields outside the list's [`ListKey`] are `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListEntry {
    /// Family of the packets, of `from`, of `to`, and of the value.
    pub family: Family,
    pub from: Option<IpNet>,
    pub to: Option<IpAddr>,
    pub transport: Option<Transport>,
    /// Destination port.
    pub port: Option<u16>,
}

impl ListEntry {
    /// An entry without any field.
    pub(super) fn new(family: Family) -> Self {
        ListEntry {
            family,
            from: None,
            to: None,
            transport: None,
            port: None,
        }
    }

    pub(super) fn with_source(mut self, prefix: IpNet) -> Self {
        self.from = Some(prefix);
        self
    }

    pub(super) fn with_destination(mut self, address: IpAddr) -> Self {
        self.to = Some(address);
        self
    }

    pub(super) fn with_port(mut self, transport: Transport, port: u16) -> Self {
        self.transport = Some(transport);
        self.port = Some(port);
        self
    }
}

/// The result of a successful lookup in a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListValue {
    /// Membership only.
    Present,
    Mark(Mark),
    /// A destination.
    To(IpAddr, u16),
    /// A source.
    From(IpAddr),
}

/// The type of a list's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueKind {
    /// [`ListValue::Present`].
    Nothing,
    /// [`ListValue::Mark`].
    Marks,
    /// [`ListValue::To`].
    Targets,
    /// [`ListValue::From`]. The source in each key is a single address.
    Sources,
}

/// A lookup table. If two entries differ only in their source prefixes, these must not overlap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct List {
    pub key: ListKey,
    pub value_kind: ValueKind,
    /// If `false`, each source must be a single address. nf_tables then hashes the keys, and changes them one by one.
    pub has_prefixes: bool,
    pub entries: BTreeMap<ListEntry, ListValue>,
}

impl List {
    pub fn new(key: ListKey, value_kind: ValueKind) -> Self {
        List {
            key,
            value_kind,
            // nf_tables stores the ranges of a single field as pairs of bounds, which netd writes without values.
            has_prefixes: key.from && value_kind != ValueKind::Sources,
            entries: BTreeMap::new(),
        }
    }

    /// The entries of one family.
    pub fn of(&self, family: Family) -> impl Iterator<Item = (&ListEntry, &ListValue)> {
        self.entries.iter().filter(move |(entry, _)| entry.family == family)
    }
}

/// All of netd's rules and lists in one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rules {
    /// Rules by table and hook, in order.
    pub chains: BTreeMap<(TableName, Hook), Vec<Rule>>,
    /// Lists by name: lower case letters, at most 12.
    pub lists: BTreeMap<&'static str, List>,
}

impl Rules {
    /// Adds a rule to the end of a chain.
    pub fn add(&mut self, table: TableName, hook: Hook, matches: impl IntoIterator<Item = Match>, action: Action) {
        let chain = self.chains.entry((table, hook)).or_default();
        chain.push(Rule::new(matches, action));
    }
}
