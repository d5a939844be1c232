//! The addresses that users choose for networks and services.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::ServiceSpec;
use crate::{BadValue, defaults::is_default};

/// Limits on the addresses that a network gives out.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Ipam {
    /// In a subnet that has such ranges, netd chooses addresses only from them. Fixed addresses may lie outside.
    #[serde(skip_serializing_if = "is_default")]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub ip_ranges: BTreeSet<Ipv4Net>,
    /// Addresses that no task or service gets.
    #[serde(skip_serializing_if = "is_default")]
    pub gateways: BTreeSet<IpAddr>,
    /// Further addresses that no task or service gets, each with a name.
    #[serde(skip_serializing_if = "is_default")]
    #[cfg_attr(feature = "schema", schemars(with = "BTreeMap<String, String>"))]
    pub aux_addresses: BTreeMap<IpAddr, String>,
}

impl Ipam {
    /// Adds a list such as `10.0.0.0/25,10.0.1.0/25`.
    pub fn add_ranges(&mut self, list: &str) -> Result<(), BadValue> {
        for item in items(list) {
            let bad = |_| BadValue::new("address range", item, "is no IPv4 prefix", "10.77.0.128/25");
            self.ip_ranges.insert(item.parse().map_err(bad)?);
        }
        Ok(())
    }

    pub fn add_gateways(&mut self, list: &str) -> Result<(), BadValue> {
        self.gateways.extend(addresses(list)?);
        Ok(())
    }

    /// Adds a list of `[NAME=]ADDRESS`.
    pub fn add_aux_addresses(&mut self, list: &str) -> Result<(), BadValue> {
        for item in items(list) {
            let (name, text) = item.split_once('=').unwrap_or(("", item));
            self.aux_addresses.insert(address(text)?, name.to_owned());
        }
        Ok(())
    }

    pub fn reserved(&self) -> impl Iterator<Item = IpAddr> {
        self.gateways.iter().chain(self.aux_addresses.keys()).copied()
    }
}

impl ServiceSpec {
    /// Sets `fixed_vips` from a list of addresses, or from `auto`.
    pub fn set_vips(&mut self, list: &str) -> Result<(), BadValue> {
        let fixed = addresses_beside(list, &["auto"])?;
        self.fixed_vips = fixed.into_iter().collect();
        Ok(())
    }

    /// Sets `fixed_ips` and `keep_ips` from a list of addresses and `keep`, or from `auto`.
    pub fn set_ips(&mut self, list: &str) -> Result<(), BadValue> {
        self.fixed_ips = addresses_beside(list, &["auto", "keep"])?;
        self.keep_ips = items(list).any(|item| item.eq_ignore_ascii_case("keep"));
        Ok(())
    }

    /// Whether an address follows each slot.
    pub fn has_fixed_ips(&self) -> bool {
        self.keep_ips || !self.fixed_ips.is_empty()
    }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    let parts = list.split(|c: char| c.is_whitespace() || ",\"'[]".contains(c));
    parts.filter(|item| !item.is_empty())
}

fn address(text: &str) -> Result<IpAddr, BadValue> {
    let bad = |_| {
        BadValue::new(
            "address",
            text,
            "is no IP address",
            "10.77.0.53, without a prefix length",
        )
    };
    text.parse().map_err(bad)
}

fn addresses(list: &str) -> Result<Vec<IpAddr>, BadValue> {
    addresses_beside(list, &[])
}

fn addresses_beside(list: &str, words: &[&str]) -> Result<Vec<IpAddr>, BadValue> {
    let is_word = |item: &str| words.iter().any(|word| item.eq_ignore_ascii_case(word));
    items(list).filter(|item| !is_word(item)).map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_as_people_write_them() {
        for (list, read) in [
            ("10.0.0.1, 10.0.0.2", Some((2, false))),
            ("[\"10.0.0.1\" 'FD00::2']\n", Some((2, false))),
            (" Keep", Some((0, true))),
            ("auto", Some((0, false))),
            ("10.0.0.1/24", None),
            ("kept", None),
        ] {
            let mut spec = ServiceSpec::default();
            let set = spec.set_ips(list).ok();
            assert_eq!(set.map(|()| (spec.fixed_ips.len(), spec.keep_ips)), read, "{list}");
        }
    }
}
