//! Carries the addresses of ports in the label that netd reads, since Swarm's specification has no field for them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use serde_json::Value;

use crate::tree::{entries_mut, integer, text};

const LABEL: &str = "netd.publish.address";

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BoundPorts {
    address: IpAddr,
    protocol: String,
    /// The numbers are those of the targets then.
    is_auto: bool,
    first: i64,
    last: i64,
}

/// Runs after the merge, so that an overridden port leaves no address behind.
pub(crate) fn move_to_labels(document: &mut Value, notices: &mut Vec<String>) {
    for (name, service) in entries_mut(document, "services") {
        let Some(ports) = service.get_mut("ports").and_then(Value::as_array_mut) else {
            continue;
        };
        let mut bound = take_addresses(ports);
        if bound.is_empty() {
            continue;
        }
        let unserved = |ports: &&mut BoundPorts| ports.address.is_loopback() && ports.address != Ipv4Addr::LOCALHOST;
        for ports in bound.iter_mut().filter(unserved) {
            notices.push(format!(
                "service {name}: {} answers on 127.0.0.1, the only loopback address that netd serves",
                ports.entry()
            ));
            ports.address = Ipv4Addr::LOCALHOST.into();
        }
        let label = &mut service["deploy"]["labels"][LABEL];
        let written = label.as_str().map(str::to_owned);
        *label = Vec::from_iter(written.into_iter().chain(bound.iter().map(BoundPorts::entry)))
            .join(",")
            .into();
    }
}

/// Leaves a port with several addresses in the list once.
fn take_addresses(ports: &mut Vec<Value>) -> Vec<BoundPorts> {
    let mut bound = Vec::new();
    let mut seen = BTreeSet::new();
    ports.retain_mut(|port| {
        let address = port.as_object_mut().and_then(|port| port.remove("host_ip"));
        let Some(address) = address.and_then(|address| text(&address).parse().ok()) else {
            return true;
        };
        let published = integer(&port["published"]);
        let first = published.or(integer(&port["target"])).unwrap_or(0);
        bound.push(BoundPorts {
            address,
            protocol: text(&port["protocol"]).to_owned(),
            is_auto: published.is_none(),
            first,
            last: first,
        });
        seen.insert(port.to_string())
    });
    bound.sort();
    bound.dedup_by(|next, run| {
        let continues = (run.address, &run.protocol, run.is_auto, run.last + 1)
            == (next.address, &next.protocol, next.is_auto, next.first);
        if continues {
            run.last = next.last;
        }
        continues
    });
    bound
}

impl BoundPorts {
    fn entry(&self) -> String {
        let BoundPorts {
            protocol, first, last, ..
        } = self;
        let auto = if self.is_auto { "auto:" } else { "" };
        let numbers = if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        };
        match self.address {
            IpAddr::V4(address) => format!("{address}:{auto}{numbers}/{protocol}"),
            IpAddr::V6(address) => format!("[{address}]:{auto}{numbers}/{protocol}"),
        }
    }
}
