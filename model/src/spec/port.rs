//! Published ports.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::ids::{BadValue, Device, Proto};

/// Identifies a published port: `80/tcp`, `192.0.2.1:80/tcp` or `eth0:80/tcp`. Unique in its service; for an ingress port
/// also in the cluster ([`PortSpec::meets`]).
pub type PortKey = String;

/// Specification of a published port: `80`, `80:8080`, `53/udp`, `auto:80`, `192.0.2.1:80:8080`, `[2001:db8::1]:80`,
/// `eth0:80`, `80:8080,mode=host`, `published=80,target=8080,protocol=tcp,mode=host`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(extend("examples" = [{"published": 80, "target": 8080, "proto": "tcp"}])))]
pub struct PortSpec {
    /// Port on the nodes, 1-65535. 0: the log chooses one from 30000 to 32767.
    #[serde(default)]
    pub published: u16,
    /// Port of the task, 1-65535.
    pub target: u16,
    /// Transport protocol.
    pub proto: Proto,
    /// Nodes that answer on the port. Default: `ingress`.
    #[serde(default)]
    pub mode: PublishMode,
    /// Addresses of those nodes that answer. Default: all.
    #[serde(default)]
    pub on: PublishAddress,
}

/// Nodes that answer on a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum PublishMode {
    /// All nodes. Each forwards to the service's tasks on all nodes.
    #[default]
    Ingress,
    /// Only nodes that run a task of the service, and they forward to their own. So a node can have one task at most.
    Host,
}

impl FromStr for PublishMode {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        match s {
            "ingress" => Ok(PublishMode::Ingress),
            "host" => Ok(PublishMode::Host),
            _ => Err(BadValue::new("mode", s, "is neither ingress nor host", "mode=host")),
        }
    }
}

impl fmt::Display for PublishMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PublishMode::Ingress => "ingress",
            PublishMode::Host => "host",
        })
    }
}

/// Addresses of a node that answer on a published port. On its other addresses the port remains the host's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub enum PublishAddress {
    /// All addresses, 127.0.0.1 included. Written as an empty text.
    #[default]
    All,
    /// This address, on nodes that have it.
    Address(IpAddr),
    /// The addresses of this device, on nodes that have it.
    Device(Device),
}

impl PublishAddress {
    /// Checks an address for publishing. It must belong to one node. `::1` (docs/design/contracts.md, A published port
    /// on the node itself) and link-local addresses are refused, since no key of the data path can hold them.
    pub fn address(ip: IpAddr) -> Result<PublishAddress, BadValue> {
        let ip = ip.to_canonical();
        let bad = |why| {
            Err(BadValue::new(
                "address",
                &ip.to_string(),
                why,
                "192.0.2.1:80 or [2001:db8::1]:80",
            ))
        };
        if ip.is_unspecified() {
            return bad("means every address; leave the address out instead");
        }
        match ip {
            _ if ip.is_multicast() => bad("is not a unicast address"),
            IpAddr::V4(Ipv4Addr::BROADCAST) => bad("is not a unicast address"),
            IpAddr::V4(a) if a.is_loopback() && a != Ipv4Addr::LOCALHOST => {
                bad("is not served; the only loopback address is 127.0.0.1")
            }
            IpAddr::V6(a) if a.is_loopback() => bad("is not served; the only loopback address is 127.0.0.1"),
            IpAddr::V6(a) if a.is_unicast_link_local() => bad("is link-local, and ambiguous without its device"),
            _ => Ok(PublishAddress::Address(ip)),
        }
    }

    /// Whether both may include the same address. The addresses of a device are unknown here, so it may have any.
    pub(super) fn meets(self, other: PublishAddress) -> bool {
        match (self, other) {
            (PublishAddress::All, _)
            | (_, PublishAddress::All)
            | (PublishAddress::Address(_), PublishAddress::Device(_))
            | (PublishAddress::Device(_), PublishAddress::Address(_)) => true,
            (a, b) => a == b,
        }
    }
}

impl fmt::Display for PublishAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PublishAddress::All => Ok(()),
            PublishAddress::Address(a) => write!(f, "{a}"),
            PublishAddress::Device(d) => write!(f, "{d}"),
        }
    }
}

impl From<PublishAddress> for String {
    fn from(on: PublishAddress) -> String {
        on.to_string()
    }
}

impl TryFrom<String> for PublishAddress {
    type Error = BadValue;
    fn try_from(s: String) -> Result<Self, BadValue> {
        s.parse()
    }
}

impl FromStr for PublishAddress {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        match s.parse::<IpAddr>() {
            _ if s.is_empty() => Ok(PublishAddress::All),
            Ok(ip) => PublishAddress::address(ip),
            Err(_) => Ok(PublishAddress::Device(s.parse()?)),
        }
    }
}

impl PortSpec {
    /// Ports that the log chooses from for `auto`. They lie below the range of Linux's outgoing connections
    /// (`net.ipv4.ip_local_port_range`), as in Swarm and Kubernetes.
    pub const AUTO: std::ops::RangeInclusive<u16> = 30_000..=32_767;

    /// An ingress port on all addresses.
    pub const fn new(published: u16, target: u16, proto: Proto) -> PortSpec {
        PortSpec {
            published,
            target,
            proto,
            mode: PublishMode::Ingress,
            on: PublishAddress::All,
        }
    }

    /// `80/tcp`, `192.0.2.1:80/tcp`: the key in `Service::ports`.
    pub fn key(&self) -> PortKey {
        let mut out = self.prefix();
        out.push_str(&format!("{}/{}", self.published, self.proto));
        out
    }

    pub fn is_auto(&self) -> bool {
        self.published == 0
    }

    /// Whether both are published at the same place in the same way, whatever their targets. `false` for ports that the
    /// log chooses, since their place is unknown.
    pub fn same_place(&self, other: &PortSpec) -> bool {
        let binding = |p: &PortSpec| (p.published, p.proto, p.on, p.mode);
        !self.is_auto() && binding(self) == binding(other)
    }

    /// Whether both use the same port of the same address on a node that has both.
    pub fn meets(&self, other: &PortSpec) -> bool {
        (self.published, self.proto) == (other.published, other.proto) && self.on.meets(other.on)
    }

    pub(super) fn prefix(&self) -> String {
        match self.on {
            PublishAddress::All => String::new(),
            PublishAddress::Address(IpAddr::V6(a)) => format!("[{a}]:"),
            on => format!("{on}:"),
        }
    }
}

impl fmt::Display for PortSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.prefix())?;
        match self.published {
            0 => write!(f, "auto:{}", self.target)?,
            p if p == self.target => write!(f, "{p}")?,
            p => write!(f, "{p}:{}", self.target)?,
        }
        write!(f, "/{}", self.proto)?;
        match self.mode {
            PublishMode::Ingress => Ok(()),
            PublishMode::Host => write!(f, ",mode=host"),
        }
    }
}

const HINT: &str = "80, 80:8080, 53/udp, auto:80, 192.0.2.1:80:8080 or published=80,target=8080,mode=host";

fn number(whole: &str, text: &str) -> Result<u16, BadValue> {
    match text.parse::<u16>() {
        Ok(0) | Err(_) => Err(BadValue::new("port", whole, "has no number between 1 and 65535", HINT)),
        Ok(n) => Ok(n),
    }
}

/// `auto` is read as 0.
fn published(whole: &str, text: &str) -> Result<u16, BadValue> {
    match text {
        "auto" => Ok(0),
        _ => number(whole, text),
    }
}

/// Splits the optional address or device from the ports.
fn split_on<'t>(whole: &str, text: &'t str) -> Result<(PublishAddress, &'t str), BadValue> {
    let bad = |why| BadValue::new("port", whole, why, HINT);
    if let Some(rest) = text.strip_prefix('[') {
        let (ip, ports) = rest
            .split_once("]:")
            .ok_or_else(|| bad("lacks the closing bracket or the port after its address"))?;
        let ip = ip.parse().map_err(|_| bad("has no IPv6 address in its brackets"))?;
        return Ok((PublishAddress::address(ip)?, ports));
    }
    if text.matches(':').count() > 2 {
        return Err(bad("has too many colons; put an IPv6 address in brackets"));
    }
    let Some((first, rest)) = text.split_once(':') else {
        return Ok((PublishAddress::All, text));
    };
    if first == "auto" || first.bytes().all(|b| b.is_ascii_digit()) {
        return Ok((PublishAddress::All, text));
    }
    Ok((first.parse()?, rest))
}

fn short(s: &str) -> Result<PortSpec, BadValue> {
    let (text, proto) = match s.rsplit_once('/') {
        Some((text, proto)) => (text, proto.parse()?),
        None => (s, Proto::Tcp),
    };
    let (on, ports) = split_on(s, text)?;
    let (outer, target) = match ports.split_once(':') {
        Some((outer, target)) => (outer, number(s, target)?),
        None if ports == "auto" => {
            return Err(BadValue::new(
                "port",
                s,
                "does not say which port of the task",
                "auto:80",
            ));
        }
        None => (ports, number(s, ports)?),
    };
    Ok(PortSpec {
        on,
        ..PortSpec::new(published(s, outer)?, target, proto)
    })
}

impl FromStr for PortSpec {
    type Err = BadValue;
    /// Reads the short form, `key=value` pairs, or the short form followed by such pairs.
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let bad = |why| BadValue::new("port", s, why, HINT);
        let mut parts = s.split(',').map(str::trim).peekable();
        let (mut spec, mut target) = match parts.next_if(|p| !p.contains('=')) {
            Some(text) => {
                let spec = short(text)?;
                (spec, Some(spec.target))
            }
            None => (PortSpec::new(0, 0, Proto::Tcp), None),
        };
        let mut seen = Vec::new();
        for part in parts {
            let (key, value) = part
                .split_once('=')
                .ok_or_else(|| bad("has a part that is not key=value"))?;
            if seen.contains(&key) {
                return Err(bad("has a key twice"));
            }
            seen.push(key);
            match key {
                "published" => spec.published = published(s, value)?,
                "target" => target = Some(number(s, value)?),
                "protocol" | "proto" => spec.proto = value.parse()?,
                "mode" => spec.mode = value.parse()?,
                "address" | "interface" if spec.on != PublishAddress::All => {
                    return Err(bad("names its address or interface twice"));
                }
                "address" => {
                    let text = value
                        .strip_prefix('[')
                        .and_then(|t| t.strip_suffix(']'))
                        .unwrap_or(value);
                    let ip = text.parse().map_err(|_| bad("has an invalid address"))?;
                    spec.on = PublishAddress::address(ip)?;
                }
                "interface" => spec.on = PublishAddress::Device(value.parse()?),
                _ => {
                    return Err(bad(
                        "has a key that is none of published, target, protocol, mode, address, interface",
                    ));
                }
            }
        }
        spec.target = target.ok_or_else(|| bad("does not say which port of the task: target"))?;
        Ok(spec)
    }
}

/// Most ports that a range expands to.
pub(super) const MAX_RANGE: u16 = 1000;

/// Reads a part such as `8000-8010`.
fn range(part: &str) -> Option<(u16, u16)> {
    let (first, last) = part.split_once('-')?;
    Some((first.trim().parse().ok()?, last.trim().parse().ok()?))
}

/// Reads a [`PortSpec`], also with ranges: `8000-8010:9000-9010/udp` gives eleven ports.
pub fn parse_ports(s: &str) -> Result<Vec<PortSpec>, BadValue> {
    let (first, more) = parse_run(s)?;
    if more >= MAX_RANGE {
        return Err(BadValue::new(
            "port",
            s,
            "expands to more than 1000 ports",
            "the same numbers on both sides, which have no limit: 10000-30000/udp",
        ));
    }
    let nth = |n| PortSpec {
        published: if first.is_auto() { 0 } else { first.published + n },
        target: first.target + n,
        ..first
    };
    Ok((0..=more).map(nth).collect())
}

/// Reads the first port of a range, and the number of those that follow it.
pub(super) fn parse_run(s: &str) -> Result<(PortSpec, u16), BadValue> {
    let bad = |why| BadValue::new("port", s, why, "8000-8010, or 8000-8010:9000-9010");
    let parts: Vec<&str> = s.split_inclusive([':', '/', ',', '=']).collect();
    let text = |part: &str| part.trim_end_matches([':', '/', ',', '=']).to_owned();
    let ranges: Vec<(u16, u16)> = parts.iter().filter_map(|p| range(&text(p))).collect();
    let Some((first, last)) = ranges.first() else {
        return Ok((s.parse()?, 0));
    };
    let more = last
        .checked_sub(*first)
        .ok_or_else(|| bad("has a range that ends before it begins"))?;

    if ranges.iter().any(|(a, b)| b.checked_sub(*a) != Some(more)) {
        return Err(bad("has ranges of different lengths"));
    }
    let one = |n: u16| {
        let part = |p: &&str| match range(&text(p)) {
            Some((from, _)) => format!("{}{}", from + n, p.get(text(p).len()..).unwrap_or_default()),
            None => (*p).to_owned(),
        };
        parts.iter().map(part).collect::<String>().parse()
    };
    let first: PortSpec = one(0)?;
    let last = one(more)?;
    // Several published ports with one target, or one published port with several targets, are most likely a mistake.
    if more > 0 && (first.target == last.target || (first.published == last.published && !first.is_auto())) {
        return Err(bad("has a range on only one side"));
    }
    Ok((first, more))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges() {
        let shown = |s: &str| {
            let ports = parse_ports(s).unwrap_or_else(|e| panic!("{s}: {e}"));
            ports.iter().map(PortSpec::to_string).collect::<Vec<_>>().join(" ")
        };
        for (text, ports) in [
            ("80/TCP", "80/tcp"),
            ("8000-8002", "8000/tcp 8001/tcp 8002/tcp"),
            ("8000-8001:9000-9001/udp", "8000:9000/udp 8001:9001/udp"),
            ("[2001:db8::1]:80-81", "[2001:db8::1]:80/tcp [2001:db8::1]:81/tcp"),
            ("auto:80-81", "auto:80/tcp auto:81/tcp"),
            (
                "published=80-81,target=90-91,mode=host",
                "80:90/tcp,mode=host 81:91/tcp,mode=host",
            ),
            ("eth0-1:80", "eth0-1:80/tcp"),
            ("80-80:81", "80:81/tcp"),
        ] {
            assert_eq!(shown(text), ports, "{text}");
        }
        for (text, word) in [
            ("8010-8000", "ends before"),
            ("8000-8002:80-81", "different lengths"),
            ("8000-8002:80", "one side"),
            ("80:8000-8002", "one side"),
            ("1-60000", "more than 1000"),
            ("0-1", "between 1 and 65535"),
        ] {
            let e = parse_ports(text).unwrap_err().to_string();
            assert!(e.contains(word), "{text}: {e}");
        }
    }

    fn port(s: &str) -> PortSpec {
        s.parse().unwrap_or_else(|e| panic!("{s}: {e}"))
    }

    #[test]
    fn what_is_written_is_read_again() {
        for (text, shown, key) in [
            ("80", "80/tcp", "80/tcp"),
            ("80:8080", "80:8080/tcp", "80/tcp"),
            ("53/udp", "53/udp", "53/udp"),
            ("3868/sctp", "3868/sctp", "3868/sctp"),
            ("auto:80", "auto:80/tcp", "0/tcp"),
            ("192.0.2.1:80:8080", "192.0.2.1:80:8080/tcp", "192.0.2.1:80/tcp"),
            ("127.0.0.1:80", "127.0.0.1:80/tcp", "127.0.0.1:80/tcp"),
            ("192.0.2.1:auto:80", "192.0.2.1:auto:80/tcp", "192.0.2.1:0/tcp"),
            ("[2001:db8::1]:53/udp", "[2001:db8::1]:53/udp", "[2001:db8::1]:53/udp"),
            ("eth0:80", "eth0:80/tcp", "eth0:80/tcp"),
            ("eth0.5:80:81/udp", "eth0.5:80:81/udp", "eth0.5:80/udp"),
            ("80,mode=host", "80/tcp,mode=host", "80/tcp"),
            (
                "published=80,target=8080,protocol=udp,mode=host",
                "80:8080/udp,mode=host",
                "80/udp",
            ),
            ("target=80", "auto:80/tcp", "0/tcp"),
            ("target=80,published=auto,mode=ingress", "auto:80/tcp", "0/tcp"),
            (
                "published=80,target=80,address=2001:db8::1",
                "[2001:db8::1]:80/tcp",
                "[2001:db8::1]:80/tcp",
            ),
            ("80:81,interface=auto", "auto:80:81/tcp", "auto:80/tcp"),
        ] {
            let p = port(text);
            assert_eq!((p.to_string().as_str(), p.key().as_str()), (shown, key), "{text}");
            if !text.contains("interface=auto") {
                assert_eq!(port(shown), p, "{shown}");
            }
            let json = serde_json::to_string(&p).unwrap();
            assert_eq!(serde_json::from_str::<PortSpec>(&json).unwrap(), p, "{json}");
        }
        let plain: PortSpec = serde_json::from_str(r#"{"published":80,"target":80,"proto":"tcp"}"#).unwrap();
        assert_eq!(plain, port("80"));
    }

    #[test]
    fn slips_are_told() {
        for (text, word) in [
            ("0", "between 1 and 65535"),
            ("80:", "between 1 and 65535"),
            (":80", "between 1 and 65535"),
            ("", "between 1 and 65535"),
            ("auto", "which port of the task"),
            ("80/dccp", "tcp nor udp"),
            ("2001:db8::1:80", "brackets"),
            ("fe80::1:80", "brackets"),
            ("[2001:db8::1]", "closing bracket or the port"),
            ("[x]:80", "no IPv6 address"),
            ("0.0.0.0:80", "every address"),
            ("[::1]:80", "is 127.0.0.1"),
            ("127.0.0.2:80", "is 127.0.0.1"),
            ("224.0.0.1:80", "not a unicast address"),
            ("1.2.3.4.5:80", "not a valid device name"),
            ("averylongdevicename:80", "not a valid device name"),
            ("mode=host", "target"),
            ("80,mode=local", "neither ingress nor host"),
            ("80,color=red", "none of published"),
            ("80,mode=host,mode=host", "twice"),
            ("eth0:80,address=192.0.2.1", "twice"),
            ("80,host", "not key=value"),
        ] {
            let e = text.parse::<PortSpec>().unwrap_err().to_string();
            assert!(e.contains(word), "{text}: {e}");
        }
    }

    #[test]
    fn who_is_in_whose_way() {
        for (a, b, meet) in [
            ("80", "80:81", true),
            ("80", "80/udp", false),
            ("80", "81", false),
            ("192.0.2.1:80", "80", true),
            ("192.0.2.1:80", "192.0.2.2:80", false),
            ("192.0.2.1:80", "192.0.2.1:80:90,mode=host", true),
            ("eth0:80", "eth1:80", false),
            ("eth0:80", "192.0.2.1:80", true),
        ] {
            assert_eq!(port(a).meets(&port(b)), meet, "{a} {b}");
            assert_eq!(port(b).meets(&port(a)), meet, "{b} {a}");
        }
    }
}
