//! The conditions of other programs' rules, as far as netd understands them.

use std::ops::RangeInclusive;

use crate::netlink::Attrs;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Condition {
    Input(DeviceName),
    Output(DeviceName),
    /// Some test of the source address.
    Source,
    Protocol(u8),
    DestinationPort(RangeInclusive<u16>),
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

const SOME_PORT: [Condition; 2] = [Condition::DestinationPort(0..=u16::MAX), Condition::Unknown];

/// The conditions of a match of iptables, by its name.
pub(super) fn of_match(name: &str) -> Vec<Condition> {
    match name {
        "comment" => Vec::new(),
        "tcp" | "udp" | "sctp" | "multiport" => SOME_PORT.into(),
        "set" | "iprange" | "geoip" => vec![Condition::Source],
        _ => vec![Condition::Unknown],
    }
}

/// The field that the last expression has loaded.
#[derive(Clone, Copy)]
enum Loaded {
    Input,
    Output,
    Family,
    Source,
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

/// Reads `NFTA_RULE_EXPRESSIONS`. The numbers come from linux/netfilter/nf_tables.h.
pub(super) fn of_expressions(expressions: Attrs<'_>) -> Vec<Condition> {
    let (mut conditions, mut loaded) = (Vec::new(), Loaded::Other);
    for (_, expression) in expressions {
        let expression = Attrs(expression);
        let data = Attrs(expression.get(2).unwrap_or_default());
        match expression.string(1).unwrap_or_default().as_str() {
            "counter" | "log" | "immediate" | "reject" | "target" => {}
            "match" => conditions.extend(of_match(&data.string(1).unwrap_or_default())),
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
fn load(before: Loaded, name: &str, data: Attrs<'_>) -> Loaded {
    match (name, data.be32(2), data.be32(3), data.be32(4)) {
        ("meta", Some(6), ..) => Loaded::Input,
        ("meta", Some(7), ..) => Loaded::Output,
        ("meta", Some(15), ..) => Loaded::Family,
        ("meta", Some(16), ..) | ("payload", Some(1), Some(9), Some(1)) => Loaded::Protocol,
        ("payload", Some(1), Some(12), _) | ("payload", Some(1), Some(8), Some(2..)) => Loaded::Source,
        ("payload", Some(2), Some(2), Some(2)) => Loaded::DestinationPort,
        ("ct", Some(2), ..) => Loaded::Status,
        ("bitwise", ..) => match before {
            Loaded::Source => Loaded::Source,
            Loaded::Status if value(data, 4) == DST_NAT.to_ne_bytes() => Loaded::TranslatedBit,
            _ => Loaded::Other,
        },
        _ => Loaded::Other,
    }
}

/// Attribute 2 is the operator, 3 the value, and 4 the end of a range.
fn of_test(loaded: Loaded, name: &str, data: Attrs<'_>) -> Vec<Condition> {
    let device = |operator| DeviceName {
        prefix: value(data, 3).to_vec(),
        negated: operator == UNEQUAL,
    };
    let port = |attribute| value(data, attribute).first_chunk().map(|b| u16::from_be_bytes(*b));
    vec![match (loaded, name, data.be32(2)) {
        (Loaded::Family, ..) => return Vec::new(),
        (Loaded::Source, ..) => Condition::Source,
        (Loaded::Input, "cmp", Some(operator @ (EQUAL | UNEQUAL))) => Condition::Input(device(operator)),
        (Loaded::Output, "cmp", Some(operator @ (EQUAL | UNEQUAL))) => Condition::Output(device(operator)),
        (Loaded::Protocol, "cmp", Some(EQUAL)) => Condition::Protocol(value(data, 3).first().copied().unwrap_or(0)),
        (Loaded::TranslatedBit, "cmp", Some(UNEQUAL)) => Condition::Translated,
        (Loaded::DestinationPort, name, operator) => match (name, operator, port(3), port(4)) {
            ("cmp", Some(EQUAL), Some(port), _) => Condition::DestinationPort(port..=port),
            ("cmp", Some(AT_MOST), Some(last), _) => Condition::DestinationPort(0..=last),
            ("cmp", Some(AT_LEAST), Some(first), _) => Condition::DestinationPort(first..=u16::MAX),
            ("range", Some(EQUAL), Some(first), Some(last)) => Condition::DestinationPort(first..=last),
            _ => return SOME_PORT.into(),
        },
        _ => Condition::Unknown,
    }]
}
