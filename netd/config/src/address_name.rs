//! The value of settings such as `cluster.advertise`, which take an IP address or the name of a network device.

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
            AddressName::Address(address) => write!(f, "{address}"),
            AddressName::Interface(name) => f.write_str(name),
        }
    }
}

impl From<AddressName> for String {
    fn from(name: AddressName) -> String {
        name.to_string()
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
        let invalid = |why| BadValue::new("address", s, why, "198.51.100.1 or eth0");
        match s.parse::<IpAddr>().map(|address| address.to_canonical()) {
            Ok(address) if identifies_one_host(address) => Ok(AddressName::Address(address)),
            Ok(_) => Err(invalid("is no address of one host")),
            Err(_) if is_device_name(s) => Ok(AddressName::Interface(s.to_owned())),
            Err(_) => Err(invalid("is neither an IP address nor the name of a device")),
        }
    }
}

fn identifies_one_host(address: IpAddr) -> bool {
    // A link-local address needs an interface scope, which other nodes do not know.
    let needs_scope = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let is_group = address.is_multicast() || address == IpAddr::V4(Ipv4Addr::BROADCAST);
    !needs_scope && !is_group && !address.is_unspecified()
}

/// Follows `dev_valid_name()` of Linux's net/core/dev.c, but also requires a letter, because a name of only dots
/// and digits is a mistyped address.
fn is_device_name(name: &str) -> bool {
    const IFNAMSIZ: usize = 16;

    (1..IFNAMSIZ).contains(&name.len())
        && name.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b'/' | b':'))
        && name.bytes().any(|b| b.is_ascii_alphabetic())
}
