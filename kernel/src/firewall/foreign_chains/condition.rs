//! Parses the conditions of other programs' firewall rules, as far as netd understands them.
//!
//! The input is either the struct of an iptables match, or the expressions of an nf_tables rule. Whatever
//! netd does not understand becomes [`Condition::Unknown`].

use std::{net::IpAddr, ops::RangeInclusive};

use ipnet::IpNet;
use model::address_set::AddressSet;

use crate::{firewall::nft::uapi::*, netlink::Attrs};
use mesh::rules::nft::clause::{DESTINATION_PORT, SOURCE_V4, SOURCE_V6};

/// One test that a packet must pass for a rule to apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Condition {
    Input(DeviceName),
    Output(DeviceName),
    /// The source is one of these. `None`: some other test of the source, such as a named set.
    Source(Option<AddressSet>),
    /// The packet is of the family that has these addresses.
    Family(AddressSet),
    Protocol(u8),
    /// The port is in one of these ranges.
    DestinationPort(Vec<RangeInclusive<u16>>),
    /// A test of the connection's state or direction, and whether a client's first packet passes it.
    State(bool),
    /// NAT has changed the connection's destination.
    Translated,
    Unknown,
}

/// A test of the incoming or outgoing device's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DeviceName {
    /// A whole name ends with a zero byte.
    pub(super) prefix: Vec<u8>,
    pub(super) negated: bool,
}

impl DeviceName {
    pub(super) fn matches(&self, name: &str) -> bool {
        let mut padded = name.as_bytes().to_vec();
        padded.resize(libc::IFNAMSIZ, 0);
        padded.starts_with(&self.prefix) != self.negated
    }
}

impl Condition {
    pub(super) fn ports(ports: RangeInclusive<u16>) -> Condition {
        Condition::DestinationPort(Vec::from([ports]))
    }

    /// Stands for a test of ports that netd cannot parse.
    pub(super) fn unknown_ports() -> Vec<Condition> {
        vec![Condition::ports(0..=u16::MAX), Condition::Unknown]
    }

    /// Builds a test of the source address. `address` and `mask` have 4 or 16 bytes.
    pub(super) fn source(address: &[u8], mask: &[u8], negated: bool) -> Condition {
        Condition::Source(matching_sources(address, mask, negated))
    }
}

/// Returns `None` if `mask` is not that of a prefix.
fn matching_sources(address: &[u8], mask: &[u8], negated: bool) -> Option<AddressSet> {
    let subnet = IpNet::with_netmask(parse_ip(address)?, parse_ip(mask)?).ok()?;
    let family = AddressSet::from(IpNet::new(subnet.addr(), 0).ok()?);
    Some(if negated {
        family.without(&subnet.into())
    } else {
        subnet.into()
    })
}

fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => bytes.first_chunk::<4>().copied().map(IpAddr::from),
        _ => bytes.first_chunk::<16>().copied().map(IpAddr::from),
    }
}

/// The conditions of a match of iptables. `info` is its struct in linux/netfilter/xt_*.h.
pub(super) fn parse_match(name: &str, info: &[u8]) -> Vec<Condition> {
    match name {
        "comment" => Vec::new(),
        "tcp" | "udp" => parse_ports(info).unwrap_or_else(Condition::unknown_ports),
        "multiport" => parse_multiport(info).unwrap_or_else(Condition::unknown_ports),
        "sctp" => Condition::unknown_ports(),
        "conntrack" => parse_conntrack(info).unwrap_or_else(|| vec![Condition::Unknown]),
        "set" | "iprange" | "geoip" => vec![Condition::Source(None)],
        _ => vec![Condition::Unknown],
    }
}

pub(super) fn u16_at(info: &[u8], offset: usize) -> Option<u16> {
    info.get(offset..)?.first_chunk().copied().map(u16::from_ne_bytes)
}

/// `xt_tcp` and `xt_udp` begin with a range of source ports and one of destination ports. Flags and negations follow.
fn parse_ports(info: &[u8]) -> Option<Vec<Condition>> {
    let source_ports = u16_at(info, 0)?..=u16_at(info, 2)?;
    let destination_ports = u16_at(info, 4)?..=u16_at(info, 6)?;
    let has_flags = info.get(8..12)? != [0; 4];
    if source_ports != (0..=u16::MAX) || has_flags {
        return None;
    }
    Some(vec![Condition::ports(destination_ports)])
}

/// `xt_multiport_v1`: the side, the count, 15 ports, a flag for each that begins a range, and the negation.
fn parse_multiport(info: &[u8]) -> Option<Vec<Condition>> {
    const XT_MULTIPORT_DESTINATION: u8 = 1;
    const COUNT_OFFSET: usize = 1;
    const PORTS_OFFSET: usize = 2;
    const RANGE_FLAGS_OFFSET: usize = 32;
    const INVERT_OFFSET: usize = 47;

    if *info.first()? != XT_MULTIPORT_DESTINATION || *info.get(INVERT_OFFSET)? != 0 {
        return None;
    }
    let range = |index: usize| {
        let last = index + usize::from(*info.get(RANGE_FLAGS_OFFSET + index)? != 0);
        Some(u16_at(info, PORTS_OFFSET + 2 * index)?..=u16_at(info, PORTS_OFFSET + 2 * last)?)
    };
    let ranges: Option<_> = (0..usize::from(*info.get(COUNT_OFFSET)?)).map(range).collect();
    Some(vec![Condition::DestinationPort(ranges?)])
}

/// Parses `struct xt_conntrack_mtinfo3`.
fn parse_conntrack(info: &[u8]) -> Option<Vec<Condition>> {
    // Bits of `XT_CONNTRACK_*`.
    const STATE: u16 = 1;
    const ORIGINAL_PORT: u16 = 1 << 9;
    const DIRECTION: u16 = 1 << 12;
    const STATE_ALIAS: u16 = 1 << 13;
    const STATE_DNAT: u16 = 1 << 7;
    const ORIGDST_PORT_OFFSET: usize = 140;
    const MATCH_FLAGS_OFFSET: usize = 146;
    const INVERT_FLAGS_OFFSET: usize = 148;
    const STATE_MASK_OFFSET: usize = 150;
    const ORIGDST_PORT_HIGH_OFFSET: usize = 156;

    let tested = u16_at(info, MATCH_FLAGS_OFFSET)?;
    let negated = u16_at(info, INVERT_FLAGS_OFFSET)?;
    let states = u16_at(info, STATE_MASK_OFFSET)?;

    let mut conditions = Vec::new();
    if tested & STATE != 0 {
        // A client's first packet is new, and that to a published port has a translated destination.
        let includes_first_packet = states & (STATE_NEW | STATE_DNAT) != 0;
        let is_negated = negated & STATE != 0;
        conditions.push(Condition::State(includes_first_packet != is_negated));
    }
    if tested & DIRECTION != 0 {
        // The match encodes `--ctdir REPLY` as a negation. A first packet travels in the original direction.
        conditions.push(Condition::State(negated & DIRECTION == 0));
    }
    if tested & !negated & ORIGINAL_PORT != 0 {
        conditions.push(Condition::ports(
            u16_at(info, ORIGDST_PORT_OFFSET)?..=u16_at(info, ORIGDST_PORT_HIGH_OFFSET)?,
        ));
    }

    // Any other test is unknown, and so is a negated port. `STATE_ALIAS` only records the spelling `-m state`.
    let understood = STATE | STATE_ALIAS | DIRECTION | (ORIGINAL_PORT & !negated);
    if tested & !understood != 0 {
        conditions.push(Condition::Unknown);
    }
    Some(conditions)
}

/// The field that the last expression has loaded.
#[derive(Clone, Copy)]
enum Loaded<'a> {
    Input,
    Output,
    Family,
    /// The first bytes of a source address of this size, and their mask if they have one.
    Source(usize, Option<&'a [u8]>),
    State,
    /// The state under a mask, and whether that has the bit of new connections.
    MaskedState(bool),
    Protocol,
    DestinationPort,
    /// The connection's status bits.
    Status,
    /// The status under the mask [`DST_NAT`].
    TranslatedBit,
    Other,
}

/// The offset of the protocol in the IPv4 header.
const PROTOCOL_V4: u32 = 9;
/// `IPS_DST_NAT` of linux/netfilter/nf_conntrack_common.h.
const DST_NAT: u32 = 1 << 5;
/// `NF_CT_STATE_BIT(IP_CT_NEW)`.
const STATE_NEW: u16 = 1 << 3;

/// Parses `NFTA_RULE_EXPRESSIONS`. A condition is an expression that loads a field, followed by one that
/// tests it.
pub(super) fn parse_expressions(expressions: Attrs<'_>) -> Vec<Condition> {
    let mut conditions = Vec::new();
    let mut loaded = Loaded::Other;
    for (_, expression) in expressions {
        let expression = Attrs(expression);
        let data = Attrs(expression.get(NFTA_EXPR_DATA).unwrap_or_default());
        match expression.string(NFTA_EXPR_NAME).unwrap_or_default().as_str() {
            // These only act on a packet, and test nothing.
            "counter" | "log" | "immediate" | "reject" | "target" => {}
            "match" => conditions.extend(parse_match(
                &data.string(NFTA_MATCH_NAME).unwrap_or_default(),
                data.get(NFTA_MATCH_INFO).unwrap_or_default(),
            )),
            name @ ("cmp" | "range" | "lookup") => conditions.extend(parse_test(loaded, name, data)),
            name @ ("meta" | "payload" | "ct" | "bitwise") => loaded = parse_load(loaded, name, data),
            _ => {
                loaded = Loaded::Other;
                conditions.push(Condition::Unknown);
            }
        }
    }
    conditions
}

pub(super) fn data_value(data: Attrs<'_>, attribute: u16) -> &[u8] {
    let nested = data
        .get(attribute)
        .and_then(|nested| Attrs(nested).get(NFTA_DATA_VALUE));
    nested.unwrap_or_default()
}

/// Returns what the register holds after the expression `name`.
fn parse_load<'a>(before: Loaded<'a>, name: &str, data: Attrs<'a>) -> Loaded<'a> {
    match name {
        "meta" => match data.be32(NFTA_META_KEY) {
            Some(NFT_META_IIFNAME) => Loaded::Input,
            Some(NFT_META_OIFNAME) => Loaded::Output,
            Some(NFT_META_NFPROTO) => Loaded::Family,
            Some(NFT_META_L4PROTO) => Loaded::Protocol,
            _ => Loaded::Other,
        },
        "payload" => match (
            data.be32(NFTA_PAYLOAD_BASE),
            data.be32(NFTA_PAYLOAD_OFFSET),
            data.be32(NFTA_PAYLOAD_LEN),
        ) {
            (Some(NFT_PAYLOAD_NETWORK_HEADER), Some(PROTOCOL_V4), Some(1)) => Loaded::Protocol,
            (Some(NFT_PAYLOAD_NETWORK_HEADER), Some(SOURCE_V4), _) => Loaded::Source(4, None),
            // A single byte at this offset is the TTL of IPv4.
            (Some(NFT_PAYLOAD_NETWORK_HEADER), Some(SOURCE_V6), Some(2..)) => Loaded::Source(16, None),
            (Some(NFT_PAYLOAD_TRANSPORT_HEADER), Some(DESTINATION_PORT), Some(2)) => Loaded::DestinationPort,
            _ => Loaded::Other,
        },
        "ct" => match data.be32(NFTA_CT_KEY) {
            Some(NFT_CT_STATE) => Loaded::State,
            Some(NFT_CT_STATUS) => Loaded::Status,
            _ => Loaded::Other,
        },
        "bitwise" => match before {
            Loaded::Source(size, _) => Loaded::Source(size, Some(data_value(data, NFTA_BITWISE_MASK))),
            Loaded::State => {
                let mask = data_value(data, NFTA_BITWISE_MASK)
                    .first_chunk()
                    .copied()
                    .map_or(0, u32::from_ne_bytes);
                Loaded::MaskedState(mask & u32::from(STATE_NEW) != 0)
            }
            Loaded::Status if data_value(data, NFTA_BITWISE_MASK) == DST_NAT.to_ne_bytes() => Loaded::TranslatedBit,
            _ => Loaded::Other,
        },
        _ => Loaded::Other,
    }
}

/// Parses a test of the `loaded` field by the expression `name`: `cmp`, `range` or `lookup`.
fn parse_test(loaded: Loaded<'_>, name: &str, data: Attrs<'_>) -> Vec<Condition> {
    let operator = match (name, data.be32(NFTA_CMP_OP)) {
        ("cmp", Some(NFT_CMP_EQ)) => Operator::Equal,
        ("cmp", Some(NFT_CMP_NEQ)) => Operator::NotEqual,
        _ => Operator::Other,
    };
    let negated = operator == Operator::NotEqual;
    let value = data_value(data, NFTA_CMP_DATA);
    let device = || DeviceName {
        prefix: value.to_vec(),
        negated,
    };

    let condition = match (loaded, operator) {
        // Such a test, as by a set of families, is taken to pass both.
        (Loaded::Family, Operator::Other) => return Vec::new(),
        (Loaded::Family, _) => {
            let [v4, v6] = AddressSet::families();
            let names_v4 = value == [NFPROTO_IPV4];
            Condition::Family(if names_v4 == negated { v6 } else { v4 })
        }
        (Loaded::Source(..), Operator::Other) => Condition::Source(None),
        (Loaded::Source(size, mask), _) => {
            // For a prefix of whole bytes, nft loads only those bytes and uses no mask.
            let mut address = value.to_vec();
            let mut mask = mask.map_or_else(|| vec![0xff; address.len()], <[u8]>::to_vec);
            address.resize(size, 0);
            mask.resize(size, 0);
            Condition::source(&address, &mask, negated)
        }
        (Loaded::Input, Operator::Equal | Operator::NotEqual) => Condition::Input(device()),
        (Loaded::Output, Operator::Equal | Operator::NotEqual) => Condition::Output(device()),
        (Loaded::Protocol, Operator::Equal) => Condition::Protocol(value.first().copied().unwrap_or(0)),
        // nft compiles a test of flags, such as `ct state new`, to `field & mask != 0`.
        (Loaded::MaskedState(has_new), Operator::NotEqual) => Condition::State(has_new),
        (Loaded::TranslatedBit, Operator::NotEqual) => Condition::Translated,
        (Loaded::DestinationPort, _) => match parse_port_test(name, data) {
            Some(ports) => Condition::ports(ports),
            None => return Condition::unknown_ports(),
        },
        _ => Condition::Unknown,
    };
    vec![condition]
}

/// How a test compares the loaded field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    Equal,
    NotEqual,
    /// An ordering, a range, or a lookup in a set.
    Other,
}

/// Returns the ports that pass a test, or `None` if netd does not understand it.
fn parse_port_test(name: &str, data: Attrs<'_>) -> Option<RangeInclusive<u16>> {
    let port_in = |attribute| {
        data_value(data, attribute)
            .first_chunk()
            .copied()
            .map(u16::from_be_bytes)
    };

    // A `range` has its operator and its start under the same attribute numbers as a `cmp` has its operator and
    // value.
    let port = port_in(NFTA_CMP_DATA)?;
    match (name, data.be32(NFTA_CMP_OP)?) {
        ("cmp", NFT_CMP_EQ) => Some(port..=port),
        ("cmp", NFT_CMP_LTE) => Some(0..=port),
        ("cmp", NFT_CMP_GTE) => Some(port..=u16::MAX),
        ("range", NFT_RANGE_EQ) => Some(port..=port_in(NFTA_RANGE_TO_DATA)?),
        _ => None,
    }
}
