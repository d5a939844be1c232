//! Parses and prints policy rules, whose syntax is `FROM TO[:PORTS][/PROTOCOL]`.
//!
//! Examples are `web db:5432`, `proxy label:tier=web:80,8000-8100` and `web 203.0.113.0/24:53/udp`. The cluster
//! stores rules as text, so a printed rule must parse back to itself.

use std::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use model::{Name, Proto, text::unquoted};

/// The protocol number of ICMP, which in rules stands for ICMPv6 too.
const ICMP: u8 = 1;
const TCP: u8 = 6;
const PROTOCOLS: [(&str, u8); 4] = [("icmp", ICMP), ("tcp", TCP), ("udp", 17), ("sctp", 132)];
/// The words that are an end by themselves. A service with such a name is written `service:NAME`.
const KEYWORDS: [&str; 2] = ["nodes", "outside"];
/// The words that precede a colon in an end. A service with such a name is written `service:NAME` too.
const PREFIXES: [&str; 4] = ["label", "stack", "network", "service"];
/// The longest text of an end, in bytes.
const MAX_END_LEN: usize = 300;

/// One end of a rule: a pattern for the clients or for the servers of a connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Service(Name),
    /// The services that have a label with this key and value.
    Label(String, String),
    Stack(String),
    Network(Name),
    Nodes,
    /// Every address that is in no network, the nodes' included.
    Outside,
    /// A range of addresses. It matches tasks only if it lies within a subnet of their network.
    Range(IpNet),
}

/// The destination of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// IP protocol number.
    pub protocol: u8,
    pub number: u16,
}

/// An inclusive range of ports of one IP protocol. A range that starts at 0 covers the whole protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ports {
    pub protocol: u8,
    pub first: u16,
    pub last: u16,
}

/// Allows connections from one end to the other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub from: End,
    pub to: End,
    /// `None`: all traffic.
    pub ports: Option<Ports>,
}

/// Why an end or its ports do not parse. Each string is the faulty part of the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseEndError {
    #[error(
        "\"{:.80}\" is not a service, label:KEY=VALUE, stack:NAME, network:NAME, nodes, outside \
         or a range of addresses",
        .0.escape_debug().to_string()
    )]
    Unknown(String),
    #[error("{0} has host bits set; write {network}", network = .0.trunc())]
    HostBits(IpNet),
    #[error("no rule opens {0}; a service's --allow-link-local does")]
    LinkLocal(String),
    #[error("write {0} as a range of IPv4")]
    Ipv4Mapped(String),
    #[error("\"{0:.40}\" is neither a port from 1 to 65535 nor a range such as 8000-8100")]
    InvalidPorts(String),
    #[error("icmp has no ports")]
    IcmpWithPorts,
}

/// Why the text of a rule does not parse.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseRuleError {
    #[error("\"{:.80}\" is not two words, FROM and TO", .0.escape_debug().to_string())]
    NotTwoWords(String),
    #[error("only the destination takes ports, not {0}")]
    SourceWithPorts(String),
    #[error(transparent)]
    End(#[from] ParseEndError),
}

impl Port {
    pub fn new(proto: Proto, number: u16) -> Port {
        Port {
            protocol: proto.number(),
            number,
        }
    }

    /// The narrowest ports of a rule that covers this port. Port 0, as in ICMP, needs the whole protocol.
    ///
    /// Returns `None`, which in a rule means all traffic, for a protocol that rules cannot name.
    pub fn narrowest_ports(self) -> Option<Ports> {
        protocol_name(self.protocol)?;
        Some(match self.number {
            0 => Ports::whole_protocol(self.protocol),
            number => Ports {
                protocol: self.protocol,
                first: number,
                last: number,
            },
        })
    }
}

impl Ports {
    fn whole_protocol(protocol: u8) -> Ports {
        Ports {
            protocol,
            first: 0,
            last: u16::MAX,
        }
    }

    pub fn contains(self, port: Port) -> bool {
        self.protocol == port.protocol && (self.first..=self.last).contains(&port.number)
    }

    /// The only port of the range, or `None` if it has several. ICMP counts as one port.
    pub(crate) fn single(self) -> Option<Port> {
        (self.first == self.last || self.protocol == ICMP).then_some(Port {
            protocol: self.protocol,
            number: self.first,
        })
    }

    fn parse(protocol: u8, text: &str) -> Result<Ports, ParseEndError> {
        if protocol == ICMP {
            return Err(ParseEndError::IcmpWithPorts);
        }

        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse(), last.parse()) {
            (Ok(first @ 1..), Ok(last)) if first <= last => Ok(Ports { protocol, first, last }),
            _ => Err(ParseEndError::InvalidPorts(text.to_owned())),
        }
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = protocol_name(self.protocol).unwrap_or_default();
        match (self.first, self.last) {
            (0, _) => return f.write_str(name),
            (first, last) if first == last => write!(f, "{first}")?,
            (first, last) => write!(f, "{first}-{last}")?,
        }
        if self.protocol == TCP {
            Ok(())
        } else {
            write!(f, "/{name}")
        }
    }
}

fn protocol_name(protocol: u8) -> Option<&'static str> {
    let (name, _) = PROTOCOLS.iter().find(|(_, number)| *number == protocol)?;
    Some(name)
}

/// Splits a suffix such as `/udp` off `text`, and returns the rest and the protocol's number.
fn split_protocol(text: &str) -> (&str, Option<u8>) {
    if let Some((rest, suffix)) = text.rsplit_once('/')
        && let Some((_, number)) = PROTOCOLS.iter().find(|(name, _)| name.eq_ignore_ascii_case(suffix))
    {
        return (rest, Some(*number));
    }
    (text, None)
}

/// Parses a prefix or a single address, with or without brackets.
fn parse_range(text: &str) -> Option<IpNet> {
    let text = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'))
        .unwrap_or(text);
    text.parse()
        .ok()
        .or_else(|| Some(text.parse::<IpAddr>().ok()?.to_canonical().into()))
}

/// Rejects a range that a rule must not have. `text` is what the user wrote.
fn check_range(range: IpNet, text: &str) -> Result<(), ParseEndError> {
    if range != range.trunc() {
        return Err(ParseEndError::HostBits(range));
    }
    match range {
        // It lies within 169.254.0.0/16.
        IpNet::V4(range) if range.prefix_len() >= 16 && range.addr().is_link_local() => {
            Err(ParseEndError::LinkLocal(text.to_owned()))
        }
        IpNet::V6(range) if range.addr().to_ipv4_mapped().is_some() => Err(ParseEndError::Ipv4Mapped(text.to_owned())),
        _ => Ok(()),
    }
}

/// Parses any end other than a range of addresses.
fn parse_named_end(text: &str) -> Option<End> {
    let Some((prefix, rest)) = text.split_once(':') else {
        return match text.to_ascii_lowercase().as_str() {
            "nodes" => Some(End::Nodes),
            "outside" => Some(End::Outside),
            _ => parse_name(text).map(End::Service),
        };
    };

    match prefix.to_ascii_lowercase().as_str() {
        "service" => parse_name(rest).map(End::Service),
        "network" => parse_name(rest).map(End::Network),
        "stack" => parse_name(rest).map(|name| End::Stack(name.to_string())),
        "label" => {
            let (key, value) = rest.split_once('=')?;
            // Accepting a colon would hide a mistyped port.
            if key.is_empty() || rest.contains(':') {
                return None;
            }
            Some(End::Label(key.to_owned(), value.to_owned()))
        }
        _ => None,
    }
}

fn parse_name(text: &str) -> Option<Name> {
    text.to_ascii_lowercase().parse().ok()
}

fn is_reserved_word(name: &str) -> bool {
    KEYWORDS.contains(&name) || PREFIXES.contains(&name)
}

impl FromStr for End {
    type Err = ParseEndError;

    fn from_str(text: &str) -> Result<End, ParseEndError> {
        let unknown = || ParseEndError::Unknown(text.to_owned());
        if text.len() > MAX_END_LEN
            || text.contains(|c: char| c.is_whitespace() || c.is_control() || ",'\"".contains(c))
        {
            return Err(unknown());
        }

        if let Some(range) = parse_range(text) {
            check_range(range, text)?;
            return Ok(End::Range(range));
        }
        parse_named_end(text).ok_or_else(unknown)
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Service(name) if is_reserved_word(name.as_str()) => write!(f, "service:{name}"),
            End::Service(name) => write!(f, "{name}"),
            End::Label(key, value) => write!(f, "label:{key}={value}"),
            End::Stack(name) => write!(f, "stack:{name}"),
            End::Network(name) => write!(f, "network:{name}"),
            End::Nodes => f.write_str("nodes"),
            End::Outside => f.write_str("outside"),
            End::Range(range) if range.prefix_len() == range.max_prefix_len() => write!(f, "{}", range.addr()),
            End::Range(range) => write!(f, "{range}"),
        }
    }
}

impl End {
    /// Parses `END[:PORTS][/PROTOCOL]`, with commas between ports. Returns the [`Rule::ports`] of each rule.
    pub(crate) fn parse_with_ports(text: &str) -> Result<(End, Vec<Option<Ports>>), ParseEndError> {
        let (text, protocol) = split_protocol(text);

        // Ends may contain colons themselves, so first try the whole text as an end without ports.
        let error = match text.parse() {
            Ok(end) => return Ok((end, vec![protocol.map(Ports::whole_protocol)])),
            Err(error) => error,
        };
        let Some((end, ports)) = text.rsplit_once(':') else {
            return Err(error);
        };
        let colon_belongs_to_end = parse_range(text).is_some() || PREFIXES.contains(&end);
        if colon_belongs_to_end {
            return Err(error);
        }

        let ports = ports
            .split(',')
            .map(|ports| Ports::parse(protocol.unwrap_or(TCP), ports).map(Some));
        Ok((end.parse()?, ports.collect::<Result<_, _>>()?))
    }

    /// The text that [`End::parse_with_ports`] reads. It needs no brackets, which a shell would expand.
    pub fn with_ports(&self, ports: Option<Ports>) -> String {
        match (self, ports) {
            (_, None) => self.to_string(),
            (_, Some(ports @ Ports { first: 0, .. })) => format!("{self}/{ports}"),
            (End::Range(IpNet::V6(range)), Some(ports)) => format!("{range}:{ports}"),
            (_, Some(ports)) => format!("{self}:{ports}"),
        }
    }
}

impl Rule {
    /// Parses a rule's text into one rule for each port or range of ports in it.
    pub fn parse(text: &str) -> Result<Vec<Rule>, ParseRuleError> {
        let [from, to] = Vec::from_iter(text.split_whitespace().map(unquoted))[..] else {
            return Err(ParseRuleError::NotTwoWords(text.to_owned()));
        };

        let from = from.parse::<End>().map_err(|why| match End::parse_with_ports(from) {
            Ok(_) => ParseRuleError::SourceWithPorts(from.to_owned()),
            Err(_) => why.into(),
        })?;
        let (to, ports) = End::parse_with_ports(to)?;

        Ok(ports
            .into_iter()
            .map(|ports| Rule {
                from: from.clone(),
                to: to.clone(),
                ports,
            })
            .collect())
    }

    pub(crate) fn covers(&self, port: Port) -> bool {
        self.ports.is_none_or(|ports| ports.contains(port))
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.from, self.to.with_ports(self.ports))
    }
}
