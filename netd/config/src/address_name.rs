//! An address as people name it: an IP address or a device.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use model::BadValue;
use serde::{Deserialize, Serialize};

/// An address of this host, or the device that has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum AddressName {
    /// Need not be local: a node behind NAT advertises its external address.
    Address(IpAddr),
    /// The interface's first address.
    Interface(String),
}

impl fmt::Display for AddressName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AddressName::Address(a) => write!(f, "{a}"),
            AddressName::Interface(i) => f.write_str(i),
        }
    }
}

impl From<AddressName> for String {
    fn from(w: AddressName) -> String {
        w.to_string()
    }
}

impl TryFrom<String> for AddressName {
    type Error = BadValue;
    fn try_from(s: String) -> Result<Self, BadValue> {
        s.parse()
    }
}

impl FromStr for AddressName {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let bad = |why| BadValue::new("address", s, why, "198.51.100.1 or eth0");
        if let Ok(a) = s.parse::<IpAddr>() {
            let a = a.to_canonical();
            // A link-local address needs an interface scope, which other nodes do not know.
            let local = matches!(a, IpAddr::V6(a) if a.is_unicast_link_local());
            return match local || a.is_unspecified() || a.is_multicast() || a == IpAddr::V4(Ipv4Addr::BROADCAST) {
                true => Err(bad("is no address of one host")),
                false => Ok(AddressName::Address(a)),
            };
        }
        // dev_valid_name() of net/core/dev.c. A name with dots and digits alone is a mistyped address.
        let name = (1..16).contains(&s.len()) && s.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b'/' | b':'));
        match name && s.bytes().any(|b| b.is_ascii_alphabetic()) {
            true => Ok(AddressName::Interface(s.to_owned())),
            false => Err(bad("is neither an IP address nor the name of a device")),
        }
    }
}
