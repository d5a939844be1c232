//! The short form of ports: `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, with ranges.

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
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (host, task) = text.rsplit_once(':').unwrap_or(("", text));
        let (address, published) = host.rsplit_once(':').unwrap_or(("", host));
        let (targets, protocol) = task.split_once('/').unwrap_or((task, ""));
        let limited = !address.is_empty() && !unbracket(address).parse::<IpAddr>().ok()?.is_unspecified();
        let port = ShortPort {
            address: limited.then_some(address),
            published: if published.is_empty() {
                None
            } else {
                Some(range(published)?)
            },
            targets: range(targets)?,
            protocol: if protocol.is_empty() { "tcp" } else { protocol }.to_lowercase(),
        };
        let count = port.targets.len();
        let paired = count == 1 || port.published.as_ref().is_none_or(|range| range.len() == count);
        (paired && matches!(port.protocol.as_str(), "tcp" | "udp" | "sctp")).then_some(port)
    }

    /// With `keep_address`, it stands in the key `host_ip`.
    pub(crate) fn long_forms(&self, keep_address: bool, notices: &mut Vec<String>) -> Vec<Value> {
        let mut pairs: Vec<(Option<u16>, u16)> = match self.published.clone() {
            Some(published) => published.map(Some).zip(self.targets.clone().cycle()).collect(),
            None => self.targets.clone().map(|target| (None, target)).collect(),
        };
        pairs.sort_by_cached_key(|(_, target)| target.to_string());
        let protocol = &self.protocol;
        let kept = self.address.filter(|_| keep_address).map(unbracket);
        let long_form = |(published, target): (Option<u16>, u16)| {
            if let Some(address) = self.address.filter(|_| !keep_address) {
                let published = published.map(|port| port.to_string()).unwrap_or_default();
                let port = format!("{address}:{published}:{target}/{protocol}");
                notices.push(format!("ignoring IP-address ({port}) service will listen on '0.0.0.0'"));
            }
            omit_empty(
                &[],
                json!({"mode": "ingress", "protocol": protocol, "published": published, "target": target, "host_ip": kept}),
            )
        };
        pairs.into_iter().map(long_form).collect()
    }
}

pub(crate) fn unbracket(address: &str) -> &str {
    address
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(address)
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (!range.is_empty() && !text.contains('+')).then_some(range)
}
