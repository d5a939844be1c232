//! A rule and its text: `FROM TO[:PORTS][/PROTOCOL]`.

use std::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use model::{Name, Proto, text::unquoted};

/// It stands for ICMPv6 too.
const ICMP: u8 = 1;
const TCP: u8 = 6;
const PROTOCOLS: [(&str, u8); 4] = [("icmp", ICMP), ("tcp", TCP), ("udp", 17), ("sctp", 132)];
/// A service with such a name is written `service:NAME`.
const KEYWORDS: [&str; 6] = ["nodes", "outside", "label", "stack", "network", "service"];
/// In bytes.
const MAX_END: usize = 300;

/// Who opens a connection, or who takes it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Service(Name),
    Label(String, String),
    Stack(String),
    Network(Name),
    Nodes,
    /// Every address that is in no network, the nodes' included.
    Outside,
    /// It matches endpoints only if it lies within a subnet of their network.
    Range(IpNet),
}

/// The destination of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// IP protocol number.
    pub protocol: u8,
    pub number: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ports {
    pub protocol: u8,
    pub first: u16,
    pub last: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub from: End,
    pub to: End,
    /// `None`: all traffic.
    pub ports: Option<Ports>,
}

impl Port {
    pub fn new(proto: Proto, number: u16) -> Port {
        Port {
            protocol: proto.number(),
            number,
        }
    }

    /// The narrowest ports that a rule for it can have.
    pub fn alone(self) -> Option<Ports> {
        let last = if self.number == 0 { u16::MAX } else { self.number };
        PROTOCOLS
            .iter()
            .any(|(_, known)| *known == self.protocol)
            .then_some(Ports {
                protocol: self.protocol,
                first: self.number,
                last,
            })
    }
}

impl Ports {
    pub fn contain(self, port: Port) -> bool {
        self.protocol == port.protocol && (self.first..=self.last).contains(&port.number)
    }

    pub(crate) fn single(self) -> Option<Port> {
        (self.first == self.last || self.protocol == ICMP).then_some(Port {
            protocol: self.protocol,
            number: self.first,
        })
    }

    fn parse(protocol: u8, text: &str) -> Result<Ports, String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse(), last.parse()) {
            _ if protocol == ICMP => Err("icmp has no ports".to_owned()),
            (Ok(first @ 1..), Ok(last)) if first <= last => Ok(Ports { protocol, first, last }),
            _ => Err(format!(
                "\"{text:.40}\" is neither a port from 1 to 65535 nor a range such as 8000-8100"
            )),
        }
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = PROTOCOLS
            .iter()
            .find(|(_, number)| *number == self.protocol)
            .map_or("", |(name, _)| name);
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

fn range(text: &str) -> Option<IpNet> {
    let text = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'))
        .unwrap_or(text);
    text.parse()
        .ok()
        .or_else(|| Some(text.parse::<IpAddr>().ok()?.to_canonical().into()))
}

impl FromStr for End {
    type Err = String;

    fn from_str(text: &str) -> Result<End, String> {
        let unknown = || {
            format!(
                "\"{:.80}\" is not a service, label:KEY=VALUE, stack:NAME, network:NAME, nodes, outside or a range of addresses",
                text.escape_debug().to_string()
            )
        };
        if text.len() > MAX_END || text.contains(|c: char| c.is_whitespace() || c.is_control() || ",'\"".contains(c)) {
            return Err(unknown());
        }
        match range(text) {
            Some(range) if range != range.trunc() => {
                return Err(format!("{range} has host bits set; write {}", range.trunc()));
            }
            Some(IpNet::V4(range)) if range.prefix_len() >= 16 && range.addr().is_link_local() => {
                return Err(format!("no rule opens {text}; a service's --allow-link-local does"));
            }
            Some(IpNet::V6(range)) if range.addr().to_ipv4_mapped().is_some() => {
                return Err(format!("write {text} as a range of IPv4"));
            }
            Some(range) => return Ok(End::Range(range)),
            None => {}
        }
        let name = |text: &str| text.to_ascii_lowercase().parse::<Name>().map_err(|_| unknown());
        let (kind, rest) = text
            .split_once(':')
            .map_or((text, None), |(kind, rest)| (kind, Some(rest)));
        match (kind.to_ascii_lowercase().as_str(), rest) {
            ("nodes", None) => Ok(End::Nodes),
            ("outside", None) => Ok(End::Outside),
            (_, None) => name(text).map(End::Service),
            ("service", Some(rest)) => name(rest).map(End::Service),
            ("network", Some(rest)) => name(rest).map(End::Network),
            ("stack", Some(rest)) => name(rest).map(|name| End::Stack(name.to_string())),
            ("label", Some(rest)) => match rest.split_once('=') {
                // A colon would hide a mistyped port.
                Some((key, value)) if !key.is_empty() && !rest.contains(':') => {
                    Ok(End::Label(key.to_owned(), value.to_owned()))
                }
                _ => Err(unknown()),
            },
            _ => Err(unknown()),
        }
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Service(name) if KEYWORDS.contains(&name.as_str()) => write!(f, "service:{name}"),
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
    /// Reads `END[:PORTS][/PROTOCOL]`, with commas between ports.
    pub(crate) fn parse_with_ports(text: &str) -> Result<(End, Vec<Option<Ports>>), String> {
        let named = text.rsplit_once('/').and_then(|(rest, word)| {
            let (_, number) = PROTOCOLS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word))?;
            Some((rest, Some(*number)))
        });
        let (text, protocol) = named.unwrap_or((text, None));
        match (text.parse(), text.rsplit_once(':')) {
            (Ok(end), _) => Ok((
                end,
                vec![protocol.map(|protocol| Ports {
                    protocol,
                    first: 0,
                    last: u16::MAX,
                })],
            )),
            (Err(_), Some((end, ports))) if range(text).is_none() && !KEYWORDS[2..].contains(&end) => {
                let ports = ports
                    .split(',')
                    .map(|ports| Ports::parse(protocol.unwrap_or(TCP), ports).map(Some));
                Ok((end.parse()?, ports.collect::<Result<_, _>>()?))
            }
            (Err(why), _) => Err(why),
        }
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
    /// Returns one rule for each port or range of ports.
    pub fn parse(text: &str) -> Result<Vec<Rule>, String> {
        let [from, to] = Vec::from_iter(text.split_whitespace().map(unquoted))[..] else {
            return Err(format!(
                "\"{:.80}\" is not two words, FROM and TO",
                text.escape_debug().to_string()
            ));
        };
        let from = from.parse::<End>().map_err(|why| match End::parse_with_ports(from) {
            Ok(_) => format!("only the destination takes ports, not {from}"),
            Err(_) => why,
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
        self.ports.is_none_or(|ports| ports.contain(port))
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.from, self.to.with_ports(self.ports))
    }
}
