//! Parses the short form of a port, `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, in which both ports may be
//! ranges.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde_json::{Value, json};

use crate::tree::omit_empty;

pub(crate) struct ShortPort<'a> {
    /// As written, if it limits the port to one address.
    address: Option<&'a str>,
    published: Option<RangeInclusive<u16>>,
    targets: RangeInclusive<u16>,
    protocol: String,
}

impl<'a> ShortPort<'a> {
    /// Returns `None` if `text` is not a valid short form.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (host, container) = text.rsplit_once(':').unwrap_or(("", text));
        let (address, published) = host.rsplit_once(':').unwrap_or(("", host));
        let (targets, protocol) = container.split_once('/').unwrap_or((container, ""));
        let is_specific_address = !address.is_empty() && !unbracket(address).parse::<IpAddr>().ok()?.is_unspecified();

        let port = ShortPort {
            address: is_specific_address.then_some(address),
            published: if published.is_empty() {
                None
            } else {
                Some(parse_range(published)?)
            },
            targets: parse_range(targets)?,
            protocol: if protocol.is_empty() { "tcp" } else { protocol }.to_lowercase(),
        };

        let count = port.targets.len();
        let ranges_match = count == 1 || port.published.as_ref().is_none_or(|range| range.len() == count);
        (ranges_match && matches!(port.protocol.as_str(), "tcp" | "udp" | "sctp")).then_some(port)
    }

    /// Expands the ranges into one mapping for each port. With `keep_address`, the address goes into `host_ip`.
    /// Without it, the address is dropped with a notice, as in Docker's client.
    pub(crate) fn long_forms(&self, keep_address: bool, notices: &mut Vec<String>) -> Vec<Value> {
        let mut pairs: Vec<(Option<u16>, u16)> = match self.published.clone() {
            Some(published) => published.map(Some).zip(self.targets.clone().cycle()).collect(),
            None => self.targets.clone().map(|target| (None, target)).collect(),
        };
        pairs.sort_by_cached_key(|(_, target)| target.to_string());

        let protocol = &self.protocol;
        let mut ports = Vec::new();
        for (published, target) in pairs {
            let mut port = json!({"mode": "ingress", "protocol": protocol, "published": published, "target": target});
            match self.address {
                Some(address) if keep_address => port["host_ip"] = unbracket(address).into(),
                Some(address) => {
                    let published = published.map(|port| port.to_string()).unwrap_or_default();
                    let spec = format!("{address}:{published}:{target}/{protocol}");
                    notices.push(format!("ignoring IP-address ({spec}) service will listen on '0.0.0.0'"));
                }
                None => {}
            }
            ports.push(omit_empty(port));
        }
        ports
    }
}

/// Removes the brackets around an IPv6 address.
pub(crate) fn unbracket(address: &str) -> &str {
    address
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(address)
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (!range.is_empty() && !text.contains('+')).then_some(range)
}
