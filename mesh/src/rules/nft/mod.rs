//! Rules as one nf_tables table of family inet. Everything that grows is in sets and maps, which change element by
//! element.
//!
//! An [`NftTable`] maps directly to netlink messages. Each rule's comment holds its hash, so netd compares rules
//! without decoding expressions. Each rule also has its text as `nft list table inet netd` prints it.
//!
//! [`build_table`] compiles [`Rules`](super::Rules). Two tables of the eBPF data path rewrite or copy packets, which only
//! nf_tables can do. [`detour_table`] and [`filter_table`] build those from [`clause`]s.

mod change;
pub mod clause;
mod detour;
mod filtered_ports;
mod lower;
mod text;

use std::{collections::BTreeMap, time::Duration};

use super::fingerprint;
use crate::Family;

pub(super) use self::lower::build_table_with_names;
pub use self::{
    change::{Change, SetChange, change},
    detour::detour_table,
    filtered_ports::{FilterTableOptions, filter_table},
    lower::{build_table, seen_set},
};

/// A 4-byte register, 0-15, where 0 is `NFT_REG32_00` (linux/netfilter/nf_tables.h). Longer values extend into the
/// following ones.
pub type Register = u32;

/// One component of a key or value. Each starts in a new register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    V4,
    V6,
    Transport,
    Port,
    /// Mark, in the host's order.
    Mark,
}

impl Field {
    /// Size in bytes within a concatenation, rounded up to whole registers.
    pub const fn octets(self) -> u32 {
        match self {
            Field::V6 => 16,
            _ => 4,
        }
    }

    /// Size in bytes without padding.
    pub const fn length(self) -> u32 {
        match self {
            Field::V4 | Field::Mark => 4,
            Field::V6 => 16,
            Field::Transport => 1,
            Field::Port => 2,
        }
    }

    /// nft's number for the type, by which it prints (datatype.h: TYPE_IPADDR, TYPE_IP6ADDR, TYPE_INET_PROTOCOL,
    /// TYPE_INET_SERVICE, TYPE_MARK).
    pub const fn number(self) -> u32 {
        match self {
            Field::V4 => 7,
            Field::V6 => 8,
            Field::Transport => 12,
            Field::Port => 13,
            Field::Mark => 19,
        }
    }
}

/// The field type for an address of this family.
pub(super) const fn address_field(family: Family) -> Field {
    match family {
        Family::V4 => Field::V4,
        Family::V6 => Field::V6,
    }
}

/// A set, or a map when it has values.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NftSet {
    pub key: Vec<Field>,
    /// Empty for a plain set.
    pub value: Vec<Field>,
    /// Keys are ranges.
    pub ranges: bool,
    /// Packets add the elements, which expire. netd only reads them.
    pub dynamic: bool,
    pub elements: Elements,
}

/// The most elements of a dynamic set.
pub const DYNAMIC_SET_SIZE: u32 = 256;
/// How long an element of a dynamic set outlives its last packet.
pub const DYNAMIC_SET_TIMEOUT: Duration = Duration::from_secs(300);

/// The first and last key of a range, in register layout. They are equal in a set without ranges.
pub type Keys = (Vec<u8>, Vec<u8>);

/// Values by keys.
pub type Elements = BTreeMap<Keys, Vec<u8>>;

/// A chain on a hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftChain {
    /// `filter`, `nat` or `route`.
    pub kind: &'static str,
    /// `NF_INET_*` of linux/netfilter.h.
    pub hook: u32,
    /// The hook's name in nft's syntax.
    pub hook_name: &'static str,
    /// `NF_IP_PRI_*` of linux/netfilter_ipv4.h.
    pub priority: i32,
    /// In order.
    pub rules: Vec<NftRule>,
}

/// A rule, in the kernel's form and as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftRule {
    pub expressions: Vec<Expression>,
    /// As nft prints it.
    pub text: String,
    /// The comment that it bears: a hash of its expressions.
    pub comment: String,
}

impl NftRule {
    /// Creates a rule whose comment hashes the `Debug` form of `expressions`.
    ///
    /// Renaming a variant of [`Expression`] therefore makes every node rebuild its table once.
    pub fn new(text: impl Into<String>, expressions: Vec<Expression>) -> Self {
        NftRule {
            comment: fingerprint([format!("{expressions:?}").as_str()]),
            text: text.into(),
            expressions,
        }
    }
}

/// A step of a rule. Reads load a register; the rule does not match if the packet lacks the field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expression {
    /// Loads packet metadata.
    Meta(MetaKey, Register),
    /// Sets the packet's mark.
    SetMark(Register),
    /// Loads a conntrack field.
    Flow(FlowKey, Register),
    /// Loads bytes of a header.
    Payload {
        header: Header,
        offset: u32,
        length: u32,
        to: Register,
    },
    /// Writes a register into the TCP or UDP port at this offset, and corrects the checksum.
    SetPort(u32, Register),
    /// Writes a register into the address at this offset of the IP header, and corrects the checksums.
    SetAddress(Family, u32, Register),
    /// Loads a flag of the socket that would get the packet: one byte.
    Socket(SocketKey, Register),
    /// Masks a register in place.
    And(Register, Vec<u8>),
    /// The rule continues only if the comparison holds.
    Compare(Register, Comparison, Vec<u8>),
    /// The rule continues only if the set has the key. A map's value goes into `value`.
    Lookup {
        set: String,
        key: Register,
        value: Option<Register>,
    },
    /// The rule continues only if the set lacks the key.
    Lacks {
        set: String,
        key: Register,
    },
    /// Adds the key to a dynamic set, or restarts its timeout. The rule ends here if the set is full.
    Update {
        set: String,
        key: Register,
    },
    /// Loads the largest TCP segment that fits the routes to the packet's destination and to its source.
    RouteMss(Register),
    /// Lowers TCP's option "maximum segment size" to the register's value. The kernel never raises it.
    SetMss(Register),
    /// A constant.
    Load(Register, Vec<u8>),
    /// The type of the destination (`RTN_*` of linux/rtnetlink.h), in the host's order.
    DestinationType(Register),
    /// Loads the result of the reverse-path check.
    WayBack(Register),
    /// SNAT.
    Source(Family, Register),
    /// SNAT to an address from the first to the second, always the same for one source address.
    SourceRange(Family, Register, Register),
    /// DNAT to an address and port.
    Destination(Family, Register, Register),
    /// DNAT to an address alone.
    DestinationAddress(Family, Register),
    /// SNAT to the output device's address.
    Masquerade,
    /// Sends a copy to the address in the first register, through the device whose index is in the second. A table of
    /// the family `inet` cannot have it.
    Duplicate(Register, Register),
    NoTrack,
    /// Sets the zone in which conntrack will look the packet up: two bytes.
    SetZone(Register),
    Verdict(Verdict),
}

/// `NFT_META_*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetaKey {
    /// Mark, in the host's order.
    Mark,
    /// Input device name: 16 bytes.
    In,
    /// Output device name.
    Out,
    /// `AF_INET` or `AF_INET6`: one byte.
    Family,
    /// Transport protocol: one byte.
    Transport,
}

/// `NFT_SOCKET_*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketKey {
    /// It has `IP_TRANSPARENT`.
    Transparent,
    /// It is bound to all addresses.
    Wildcard,
}

/// `NFT_CT_*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowKey {
    /// State bits, in the host's order.
    State,
    /// Status bits (`IPS_*`), in the host's order.
    Status,
    /// One byte: 0 for original, 1 for reply.
    Direction,
    /// Destination of the first packet.
    FirstDestination(Family),
    /// Destination port of the first packet.
    FirstDestinationPort,
    /// Source of the replies, which is the destination after DNAT.
    ReplySource(Family),
}

/// The header from whose start a payload offset counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Header {
    /// IP.
    Network,
    /// TCP, UDP, SCTP.
    Transport,
}

/// A comparison with a constant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    Is,
    IsNot,
    AtLeast,
    AtMost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Accept,
    Drop,
    /// Skips the rest of the chain.
    Return,
}

/// The wanted contents of netd's table in one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NftTable {
    /// By name.
    pub sets: BTreeMap<String, NftSet>,
    /// By name.
    pub chains: BTreeMap<String, NftChain>,
}

/// Everything except elements that is compared with the kernel's table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TableShape {
    /// Each set's key size and value size in bytes, and its flags.
    pub sets: BTreeMap<String, (u32, u32, u32)>,
    pub chains: BTreeMap<String, ChainShape>,
    /// The kernel runs no chain of a dormant table.
    pub is_dormant: bool,
}

impl TableShape {
    /// Whether another program has flushed or disabled rules. netd writes no empty table, and no empty chain.
    pub fn is_damaged(&self) -> bool {
        // A chain without a type has no hook, and so is not netd's.
        let is_flushed = |chain: &ChainShape| !chain.kind.is_empty() && chain.rules.is_empty();
        self.is_dormant || self.chains.is_empty() || self.chains.values().any(is_flushed)
    }
}

/// The properties of a chain that netd compares with the kernel's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainShape {
    pub kind: String,
    pub hook: u32,
    pub priority: i32,
    pub policy_drops: bool,
    /// The comment of each rule, in order.
    pub rules: Vec<String>,
}

/// A table of ours as it is in the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedNftTable {
    /// Everything but elements.
    pub shape: TableShape,
    /// Elements by set.
    pub elements: BTreeMap<String, Elements>,
}

impl NftSet {
    /// The set's flags for netlink (linux/netfilter/nf_tables.h).
    pub fn flags(&self) -> u32 {
        const NFT_SET_INTERVAL: u32 = 4;
        const NFT_SET_MAP: u32 = 8;
        const NFT_SET_TIMEOUT: u32 = 16;
        const NFT_SET_EVAL: u32 = 32;
        const NFT_SET_CONCAT: u32 = 128;

        let map = if self.value.is_empty() { 0 } else { NFT_SET_MAP };
        // Like nft, flag a concatenation only in an interval set.
        let ranges = match (self.ranges, self.key.len()) {
            (false, _) => 0,
            (true, 1) => NFT_SET_INTERVAL,
            (true, _) => NFT_SET_INTERVAL | NFT_SET_CONCAT,
        };
        let dynamic = if self.dynamic {
            NFT_SET_TIMEOUT | NFT_SET_EVAL
        } else {
            0
        };
        map | ranges | dynamic
    }

    pub fn key_octets(&self) -> u32 {
        encoded_size(&self.key)
    }

    pub fn value_octets(&self) -> u32 {
        encoded_size(&self.value)
    }
}

/// The size of a key or value in bytes. The fields of a concatenation are padded to whole registers.
fn encoded_size(fields: &[Field]) -> u32 {
    match fields {
        [one] => one.length(),
        many => many.iter().map(|field| field.octets()).sum(),
    }
}

impl NftTable {
    /// The table without its elements, in the form that can be compared with the kernel's.
    pub fn shape(&self) -> TableShape {
        let mut shape = TableShape::default();
        for (name, set) in &self.sets {
            shape
                .sets
                .insert(name.clone(), (set.key_octets(), set.value_octets(), set.flags()));
        }

        for (name, chain) in &self.chains {
            let chain_shape = ChainShape {
                kind: chain.kind.to_owned(),
                hook: chain.hook,
                priority: chain.priority,
                policy_drops: false,
                rules: chain.rules.iter().map(|rule| rule.comment.clone()).collect(),
            };
            shape.chains.insert(name.clone(), chain_shape);
        }
        shape
    }

    /// The table as it would be read back from the kernel.
    pub fn to_observed(&self) -> ObservedNftTable {
        ObservedNftTable {
            shape: self.shape(),
            elements: self
                .sets
                .iter()
                .map(|(name, set)| (name.clone(), set.elements.clone()))
                .collect(),
        }
    }
}
