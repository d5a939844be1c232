//! The conditions of other programs' rules, as far as netd understands them.

use std::{net::IpAddr, ops::RangeInclusive};

use ipnet::IpNet;
use model::address_set::AddressSet;

use crate::netlink::Attrs;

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

    pub(super) fn some_port() -> Vec<Condition> {
        vec![Condition::ports(0..=u16::MAX), Condition::Unknown]
    }

    /// `address` and `mask` have 4 or 16 bytes.
    pub(super) fn source(address: &[u8], mask: &[u8], negated: bool) -> Condition {
        let ip = |bytes: &[u8]| match bytes.len() {
            4 => bytes.first_chunk::<4>().copied().map(IpAddr::from),
            _ => bytes.first_chunk::<16>().copied().map(IpAddr::from),
        };
        let clients = || {
            let subnet = IpNet::with_netmask(ip(address)?, ip(mask)?).ok()?;
            let family = AddressSet::from(IpNet::new(subnet.addr(), 0).ok()?);
            Some(if negated {
                family.without(&subnet.into())
            } else {
                subnet.into()
            })
        };
        Condition::Source(clients())
    }
}

/// The conditions of a match of iptables. `info` is its struct in linux/netfilter/xt_*.h.
pub(super) fn of_match(name: &str, info: &[u8]) -> Vec<Condition> {
    match name {
        "comment" => Vec::new(),
        "tcp" | "udp" => of_ports(info).unwrap_or_else(Condition::some_port),
        "multiport" => of_multiport(info).unwrap_or_else(Condition::some_port),
        "sctp" => Condition::some_port(),
        "conntrack" => of_conntrack(info).unwrap_or_else(|| vec![Condition::Unknown]),
        "set" | "iprange" | "geoip" => vec![Condition::Source(None)],
        _ => vec![Condition::Unknown],
    }
}

fn u16_at(info: &[u8], at: usize) -> Option<u16> {
    info.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes)
}

/// `xt_tcp` and `xt_udp` begin with a range of source ports and one of destination ports. Flags and negations follow.
fn of_ports(info: &[u8]) -> Option<Vec<Condition>> {
    let is_plain = info.get(..4)? == [0, 0, 0xff, 0xff] && info.get(8..12)? == [0; 4];
    is_plain.then_some(vec![Condition::ports(u16_at(info, 4)?..=u16_at(info, 6)?)])
}

/// `xt_multiport_v1`: the side, the count, 15 ports, a flag for each that begins a range, and the negation.
fn of_multiport(info: &[u8]) -> Option<Vec<Condition>> {
    const DESTINATION: u8 = 1;
    if *info.first()? != DESTINATION || *info.get(47)? != 0 {
        return None;
    }
    let range = |index: usize| {
        let last = index + usize::from(*info.get(32 + index)? != 0);
        Some(u16_at(info, 2 + 2 * index)?..=u16_at(info, 2 + 2 * last)?)
    };
    let ranges: Option<_> = (0..usize::from(*info.get(1)?)).map(range).collect();
    Some(vec![Condition::DestinationPort(ranges?)])
}

/// `xt_conntrack_mtinfo3`.
fn of_conntrack(info: &[u8]) -> Option<Vec<Condition>> {
    const STATE: u16 = 1;
    const ORIGINAL_PORT: u16 = 1 << 9;
    const DIRECTION: u16 = 1 << 12;
    const STATE_ALIAS: u16 = 1 << 13;
    const STATE_DNAT: u16 = 1 << 7;
    let (tested, negated, states) = (u16_at(info, 146)?, u16_at(info, 148)?, u16_at(info, 150)?);
    let mut conditions = Vec::new();
    if tested & STATE != 0 {
        conditions.push(Condition::State(
            (states & (STATE_NEW | STATE_DNAT) != 0) == (negated & STATE == 0),
        ));
    }
    if tested & DIRECTION != 0 {
        conditions.push(Condition::State(negated & DIRECTION == 0));
    }
    if tested & !negated & ORIGINAL_PORT != 0 {
        conditions.push(Condition::ports(u16_at(info, 140)?..=u16_at(info, 156)?));
    }
    if tested & !(STATE | STATE_ALIAS | DIRECTION | (ORIGINAL_PORT & !negated)) != 0 {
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
    Status,
    TranslatedBit,
    Other,
}

/// `NFT_CMP_EQ`, `_NEQ`, `_LTE`, `_GTE`. `NFT_RANGE_EQ` is 0 too.
const EQUAL: u32 = 0;
const UNEQUAL: u32 = 1;
const AT_MOST: u32 = 3;
const AT_LEAST: u32 = 5;
/// `IPS_DST_NAT` of linux/netfilter/nf_conntrack_common.h.
const DST_NAT: u32 = 1 << 5;
/// `NF_CT_STATE_BIT(IP_CT_NEW)`.
const STATE_NEW: u16 = 1 << 3;

/// Reads `NFTA_RULE_EXPRESSIONS`. The numbers come from linux/netfilter/nf_tables.h.
pub(super) fn of_expressions(expressions: Attrs<'_>) -> Vec<Condition> {
    let (mut conditions, mut loaded) = (Vec::new(), Loaded::Other);
    for (_, expression) in expressions {
        let expression = Attrs(expression);
        let data = Attrs(expression.get(2).unwrap_or_default());
        match expression.string(1).unwrap_or_default().as_str() {
            "counter" | "log" | "immediate" | "reject" | "target" => {}
            "match" => conditions.extend(of_match(
                &data.string(1).unwrap_or_default(),
                data.get(3).unwrap_or_default(),
            )),
            name @ ("cmp" | "range" | "lookup") => conditions.extend(of_test(loaded, name, data)),
            name @ ("meta" | "payload" | "ct" | "bitwise") => loaded = load(loaded, name, data),
            _ => {
                loaded = Loaded::Other;
                conditions.push(Condition::Unknown);
            }
        }
    }
    conditions
}

fn value(data: Attrs<'_>, attribute: u16) -> &[u8] {
    let nested = data.get(attribute).and_then(|nested| Attrs(nested).get(1));
    nested.unwrap_or_default()
}

/// Attribute 2 is the key, or a payload's header. Its offset and length follow.
fn load<'a>(before: Loaded<'a>, name: &str, data: Attrs<'a>) -> Loaded<'a> {
    match (name, data.be32(2), data.be32(3), data.be32(4)) {
        ("meta", Some(6), ..) => Loaded::Input,
        ("meta", Some(7), ..) => Loaded::Output,
        ("meta", Some(15), ..) => Loaded::Family,
        ("meta", Some(16), ..) | ("payload", Some(1), Some(9), Some(1)) => Loaded::Protocol,
        ("payload", Some(1), Some(12), _) => Loaded::Source(4, None),
        ("payload", Some(1), Some(8), Some(2..)) => Loaded::Source(16, None),
        ("ct", Some(0), ..) => Loaded::State,
        ("payload", Some(2), Some(2), Some(2)) => Loaded::DestinationPort,
        ("ct", Some(2), ..) => Loaded::Status,
        ("bitwise", ..) => match before {
            Loaded::Source(size, _) => Loaded::Source(size, Some(value(data, 4))),
            Loaded::State => {
                let mask = value(data, 4).first_chunk().copied().map_or(0, u32::from_ne_bytes);
                Loaded::MaskedState(mask & u32::from(STATE_NEW) != 0)
            }
            Loaded::Status if value(data, 4) == DST_NAT.to_ne_bytes() => Loaded::TranslatedBit,
            _ => Loaded::Other,
        },
        _ => Loaded::Other,
    }
}

/// Attribute 2 is the operator, 3 the value, and 4 the end of a range.
fn of_test(loaded: Loaded<'_>, name: &str, data: Attrs<'_>) -> Vec<Condition> {
    let device = |operator| DeviceName {
        prefix: value(data, 3).to_vec(),
        negated: operator == UNEQUAL,
    };
    let port = |attribute| value(data, attribute).first_chunk().map(|b| u16::from_be_bytes(*b));
    vec![match (loaded, name, data.be32(2)) {
        (Loaded::Family, "cmp", Some(operator @ (EQUAL | UNEQUAL))) => {
            let [v4, v6] = AddressSet::families();
            let names_v4 = value(data, 3) == [libc::NFPROTO_IPV4 as u8];
            Condition::Family(if names_v4 == (operator == EQUAL) { v4 } else { v6 })
        }
        (Loaded::Family, ..) => return Vec::new(),
        (Loaded::Source(size, mask), "cmp", Some(operator @ (EQUAL | UNEQUAL))) => {
            let mut address = value(data, 3).to_vec();
            let mut mask = mask.map_or_else(|| vec![0xff; address.len()], <[u8]>::to_vec);
            address.resize(size, 0);
            mask.resize(size, 0);
            Condition::source(&address, &mask, operator == UNEQUAL)
        }
        (Loaded::Source(..), ..) => Condition::Source(None),
        (Loaded::MaskedState(has_new), "cmp", Some(UNEQUAL)) => Condition::State(has_new),
        (Loaded::Input, "cmp", Some(operator @ (EQUAL | UNEQUAL))) => Condition::Input(device(operator)),
        (Loaded::Output, "cmp", Some(operator @ (EQUAL | UNEQUAL))) => Condition::Output(device(operator)),
        (Loaded::Protocol, "cmp", Some(EQUAL)) => Condition::Protocol(value(data, 3).first().copied().unwrap_or(0)),
        (Loaded::TranslatedBit, "cmp", Some(UNEQUAL)) => Condition::Translated,
        (Loaded::DestinationPort, name, operator) => match (name, operator, port(3), port(4)) {
            ("cmp", Some(EQUAL), Some(port), _) => Condition::ports(port..=port),
            ("cmp", Some(AT_MOST), Some(last), _) => Condition::ports(0..=last),
            ("cmp", Some(AT_LEAST), Some(first), _) => Condition::ports(first..=u16::MAX),
            ("range", Some(EQUAL), Some(first), Some(last)) => Condition::ports(first..=last),
            _ => return Condition::some_port(),
        },
        _ => Condition::Unknown,
    }]
}
