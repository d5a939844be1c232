//! Chains, rules and lists.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use ipnet::IpNet;
use model::Proto;

use super::super::{Family, Mark};

/// A transport protocol with ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Transport {
    Tcp,
    Udp,
    /// SCTP. Its destination port is where that of the others is (RFC 9260, 3.1).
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
}

impl From<Proto> for Transport {
    fn from(p: Proto) -> Self {
        match p {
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
    /// Marks.
    Mangle,
    /// Addresses; only a flow's first packet passes.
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
    /// For `raw` only, and never beside [`Hook::Prerouting`]: iptables has no INPUT there, and takes that hook instead.
    Input,
    Forward,
    Output,
    Postrouting,
}

impl Hook {
    /// iptables' name of the chain there.
    pub const fn as_str(self) -> &'static str {
        match self {
            Hook::Prerouting | Hook::Input => "PREROUTING",
            Hook::Forward => "FORWARD",
            Hook::Output => "OUTPUT",
            Hook::Postrouting => "POSTROUTING",
        }
    }
}

/// Selects devices by name or by name prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Device {
    Named(String),
    Prefix(String),
}

impl Device {
    pub fn named(name: &str) -> Self {
        Device::Named(name.to_owned())
    }
    pub fn prefix(name: &str) -> Self {
        Device::Prefix(name.to_owned())
    }
}

/// A condition on a packet. A rule applies if all of its matches hold.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// It is of this family. Matches with addresses imply theirs.
    Of(Family),
    /// Input device. At [`Hook::Postrouting`] this needs Linux 5.7.
    In(Device),
    /// Any other input device.
    NotIn(Device),
    /// Output device.
    Out(Device),
    /// Its source.
    From(IpNet),
    /// Its destination.
    To(IpNet),
    /// The destination is outside this prefix.
    NotTo(IpNet),
    /// Its destination port.
    Port(Transport, u16),
    SourcePort(Transport, u16),
    /// Its destination port is one from the first to the last.
    Ports(Transport, u16, u16),
    /// The destination is a local address. This costs a FIB lookup, so use it only for a flow's first packet.
    Local,
    /// It begins a flow.
    New,
    /// Conntrack state established or related.
    Known,
    /// The flow was DNATed here.
    Translated,
    /// It is a reply in a flow that began with a packet to this address.
    Answers(IpAddr),
    /// Its flow began with a packet to this address.
    FirstTo(IpAddr),
    /// The reverse-path check fails.
    NoWayBack,
    /// It is in a list.
    Listed(&'static str),
    /// The chain is one of nf_tables. Only there does an accepted packet still meet the rules of other programs.
    Nftables,
}

/// The action on a matching packet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// It passes this table.
    Accept,
    /// Accepts the packet if it is in a list of any length.
    AcceptBy(&'static str),
    /// The same, and the packet is not tracked. With iptables, neither is a matching packet that the list lacks.
    AcceptUntrackedBy(&'static str),
    Drop,
    /// Skips the rest of the chain.
    Return,
    /// It is not tracked. The chain goes on.
    NoTrack,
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
    /// SNATs to the output device's address.
    Masquerade,
}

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
    let of = |net: &IpNet| Family::of(net.addr());
    let mut out = BTreeSet::from([Family::V4, Family::V6]);
    for m in &rule.matches {
        match m {
            Match::Of(f) => out.retain(|o| o == f),
            Match::From(n) | Match::To(n) | Match::NotTo(n) => out.retain(|o| *o == of(n)),
            Match::Answers(a) | Match::FirstTo(a) => out.retain(|o| *o == Family::of(*a)),
            _ => {}
        }
    }
    if let Action::Source(a) | Action::Translate(a) = &rule.action {
        out.retain(|o| *o == Family::of(*a));
    }
    out
}

/// The packet fields that form a list's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListKey {
    /// Its source, by network.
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListValue {
    /// Membership only.
    There,
    Mark(Mark),
    /// A destination.
    To(IpAddr, u16),
}

/// The type of a list's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holds {
    /// [`ListValue::There`].
    Nothing,
    /// [`ListValue::Mark`].
    Marks,
    /// [`ListValue::To`].
    Targets,
}

/// A list. Sources of entries that are otherwise the same do not overlap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct List {
    pub key: ListKey,
    pub holds: Holds,
    pub entries: BTreeMap<ListEntry, ListValue>,
}

impl List {
    pub fn new(key: ListKey, holds: Holds) -> Self {
        List {
            key,
            holds,
            entries: BTreeMap::new(),
        }
    }
    /// The entries of one family.
    pub fn of(&self, family: Family) -> impl Iterator<Item = (&ListEntry, &ListValue)> {
        self.entries.iter().filter(move |(e, _)| e.family == family)
    }
}

/// The rules of one namespace. Both filters' own chains are empty where nothing is wanted.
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
