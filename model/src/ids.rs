//! Ids and names. Each type rejects invalid values at construction.

use std::{fmt, str::FromStr, sync::Arc};

use serde::{Deserialize, Serialize};

/// An invalid value. The message contains the value, the reason and a hint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} {value:?} {why}; {}{hint}", if crate::hint::is_command(hint) { "try: " } else { "use " })]
pub struct BadValue {
    /// Kind of value, for example `service name`.
    pub what: &'static str,
    /// The rejected text, cut to 80 characters.
    pub value: String,
    /// Reason for the rejection.
    pub why: &'static str,
    /// Example of a valid value, or a command.
    pub hint: &'static str,
}

impl BadValue {
    pub fn new(what: &'static str, value: &str, why: &'static str, hint: &'static str) -> Self {
        BadValue {
            what,
            value: value.chars().take(80).collect(),
            why,
            hint,
        }
    }
}

/// Id of a node. The log gives out each number once. People read `@1`, which cannot be a host name; programs,
/// certificates and tasks read [`NodeId::plain`]. The node's id in Raft is a different number (`intent::Node::raft`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{}", self.0)
    }
}

impl NodeId {
    /// `n1`: the form in certificates, in paths between nodes, in constraints and in the environment of tasks. A host
    /// may have this name.
    pub fn plain(self) -> String {
        format!("n{}", self.0)
    }

    /// `n+1`: every release reads this as an id and never as a host name, also those that do not know `@1`.
    pub fn in_path(self) -> String {
        format!("n+{}", self.0)
    }

    /// Reads `@1` and `n+1`, which can only mean an id.
    pub fn certain(s: &str) -> Option<NodeId> {
        let number = s.strip_prefix('@').or_else(|| s.strip_prefix("n+"))?;
        let digits = number.bytes().all(|b| b.is_ascii_digit());
        number.parse().ok().filter(|n| digits && *n > 0).map(NodeId)
    }
}

impl FromStr for NodeId {
    type Err = BadValue;
    /// Accepts every form.
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let plain = || s.strip_prefix('n')?.parse::<u64>().ok().filter(|n| *n > 0).map(NodeId);
        NodeId::certain(s)
            .or_else(plain)
            .ok_or_else(|| BadValue::new("node id", s, "is not @1, @2, ...", "netctl node ls"))
    }
}

/// A VXLAN network identifier, 1 to 2^24 - 1 (RFC 7348, section 5). The log gives them out from 4096 on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "u32", into = "u32")]
pub struct Vni(u32);

impl Vni {
    /// First number that the log gives out.
    pub const FIRST: u32 = 4096;
    pub const MAX: u32 = (1 << 24) - 1;
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl TryFrom<u32> for Vni {
    type Error = BadValue;
    fn try_from(n: u32) -> Result<Self, BadValue> {
        if n == 0 || n > Self::MAX {
            return Err(BadValue::new(
                "VNI",
                &n.to_string(),
                "is not between 1 and 16777215",
                "--vni 4100",
            ));
        }
        Ok(Vni(n))
    }
}

impl From<Vni> for u32 {
    fn from(v: Vni) -> u32 {
        v.0
    }
}

impl fmt::Display for Vni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Name of a network or service: a DNS label, 1-63 letters, digits, hyphens and underscores, with a letter or digit at
/// both ends. Stored in lower case.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct Name(Arc<str>);

impl Name {
    /// Whether it has an underscore, which the log's original layout did not allow.
    pub fn has_underscore(&self) -> bool {
        self.0.contains('_')
    }

    /// Whether it is a number or `tasks`, like the first label of a task's DNS name.
    pub fn is_task_prefix(&self) -> bool {
        self.as_str() == "tasks" || self.0.bytes().all(|b| b.is_ascii_digit())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let bad = |why| Err(BadValue::new("name", s, why, "a DNS label such as web or my-app2"));
        if s.is_empty() {
            return bad("is empty");
        }
        if s.len() > 63 {
            return bad("is longer than 63 characters");
        }
        if !s.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_') {
            return bad("has characters other than letters, digits, hyphens and underscores");
        }
        if s.starts_with(['-', '_']) || s.ends_with(['-', '_']) {
            return bad("begins or ends with a hyphen or an underscore");
        }
        if s.eq_ignore_ascii_case("localhost") {
            return bad("is reserved: resolvers answer it with the client's own address");
        }
        Ok(Name(s.to_ascii_lowercase().into()))
    }
}

impl TryFrom<String> for Name {
    type Error = BadValue;
    fn try_from(s: String) -> Result<Self, BadValue> {
        s.parse()
    }
}

impl From<Name> for String {
    fn from(n: Name) -> String {
        n.as_str().to_owned()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Id of an endpoint on its node: `web.1` for a task of a service, else a name that the client chose. 1-160 letters,
/// digits, `.`, `_` and `-`, since it becomes a file name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct EndpointId(Arc<str>);

impl EndpointId {
    /// Longest id, in characters. Fits the longest service name and slot on the longest further network, with some
    /// room.
    pub const MAX: usize = 160;
    /// Endpoint of a service's task.
    pub fn task(service: &Name, slot: u32) -> Self {
        EndpointId(format!("{service}.{slot}").into())
    }
    /// Endpoint of a task on a further network: `web.1` on `db` is `web.1.db`.
    pub fn on(&self, network: &Name) -> Self {
        EndpointId(format!("{}.{network}", self.0).into())
    }
    /// Service and slot, if the id has the form of [`EndpointId::task`]. An id that a client chose may have it by
    /// chance.
    pub fn slot(&self) -> Option<(Name, u32)> {
        let (service, slot) = self.0.rsplit_once('.')?;
        Some((service.parse().ok()?, slot.parse().ok()?))
    }
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for EndpointId {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let ok = (1..=EndpointId::MAX).contains(&s.len())
            && s.bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'))
            && s.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
        if !ok {
            return Err(BadValue::new(
                "endpoint id",
                s,
                "is not 1-160 letters, digits, dots, hyphens, beginning with a letter or digit",
                "--id web.1",
            ));
        }
        Ok(EndpointId(s.into()))
    }
}

impl TryFrom<String> for EndpointId {
    type Error = BadValue;
    fn try_from(s: String) -> Result<Self, BadValue> {
        s.parse()
    }
}

impl From<EndpointId> for String {
    fn from(n: EndpointId) -> String {
        n.as_str().to_owned()
    }
}

impl fmt::Display for EndpointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// A MAC address, written `02:6e:00:00:00:01`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl FromStr for Mac {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let bad = || BadValue::new("MAC address", s, "is not six bytes in hexadecimal", "02:6e:00:00:00:01");
        let mut out = [0u8; 6];
        let mut parts = s.split(':');
        for o in &mut out {
            let p = parts.next().filter(|p| p.len() == 2).ok_or_else(bad)?;
            *o = u8::from_str_radix(p, 16).map_err(|_| bad())?;
        }
        if parts.next().is_some() || out[0] & 1 != 0 {
            return Err(bad());
        }
        Ok(Mac(out))
    }
}

impl TryFrom<String> for Mac {
    type Error = BadValue;
    fn try_from(s: String) -> Result<Self, BadValue> {
        s.parse()
    }
}

impl From<Mac> for String {
    fn from(m: Mac) -> String {
        m.to_string()
    }
}

/// Name of a network device, as `dev_valid_name()` in net/core/dev.c allows it. It must also contain a letter, since
/// digits and dots alone are a mistyped address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct Device([u8; Device::MAX]);

impl Device {
    /// Longest name, in characters: IFNAMSIZ of linux/if.h without the final zero.
    pub const MAX: usize = 15;

    pub fn as_str(&self) -> &str {
        let end = self.0.iter().position(|b| *b == 0).unwrap_or(Device::MAX);
        self.0
            .get(..end)
            .and_then(|t| std::str::from_utf8(t).ok())
            .unwrap_or_default()
    }
}

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Device {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let good = s
            .bytes()
            .all(|b| b.is_ascii_graphic() && !matches!(b, b'/' | b':' | b',' | b'='))
            && s.bytes().any(|b| b.is_ascii_alphabetic());
        let mut text = [0; Device::MAX];
        match text.get_mut(..s.len()) {
            Some(to) if good => to.copy_from_slice(s.as_bytes()),
            _ => {
                return Err(BadValue::new(
                    "interface",
                    s,
                    "is not a valid device name",
                    "eth0, or an address such as 192.0.2.1",
                ));
            }
        }
        Ok(Device(text))
    }
}

impl TryFrom<String> for Device {
    type Error = BadValue;
    fn try_from(s: String) -> Result<Self, BadValue> {
        s.parse()
    }
}

impl From<Device> for String {
    fn from(d: Device) -> String {
        d.as_str().to_owned()
    }
}

/// Transport protocol of a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Proto {
    Tcp,
    Udp,
    /// Only on nodes whose data path is IPVS.
    Sctp,
}

impl Proto {
    /// IP protocol number (IANA).
    pub const fn number(self) -> u8 {
        match self {
            Proto::Tcp => 6,
            Proto::Udp => 17,
            Proto::Sctp => 132,
        }
    }
}

impl fmt::Display for Proto {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Proto::Tcp => "tcp",
            Proto::Udp => "udp",
            Proto::Sctp => "sctp",
        })
    }
}

impl FromStr for Proto {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        match s.to_ascii_lowercase().as_str() {
            "tcp" => Ok(Proto::Tcp),
            "udp" => Ok(Proto::Udp),
            "sctp" => Ok(Proto::Sctp),
            _ => Err(BadValue::new(
                "protocol",
                s,
                "is neither tcp nor udp nor sctp",
                "80/tcp or 53/udp",
            )),
        }
    }
}
