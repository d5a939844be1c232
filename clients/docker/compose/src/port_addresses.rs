//! Carries the addresses of ports in the label that netd reads, since Swarm's specification has no field for them.
//!
//! For example, the port `127.0.0.1:8080:80` yields the label `netd.publish.address=127.0.0.1:8080/tcp`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use serde_json::Value;

use crate::tree::{entries_mut, integer, text};

const LABEL: &str = "netd.publish.address";

/// A run of consecutive ports that are published on one address.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BoundPorts {
    address: IpAddr,
    protocol: String,
    /// The cluster chooses the published ports, so `first` and `last` are target ports.
    is_auto: bool,
    first: i64,
    last: i64,
}

/// Moves the `host_ip` of every port into its service's label. Call it after the merge, so that an overridden
/// port leaves no address behind.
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
                ports.label_entry()
            ));
            ports.address = Ipv4Addr::LOCALHOST.into();
        }

        let label = &mut service["deploy"]["labels"][LABEL];
        let mut entries = Vec::from_iter(label.as_str().map(str::to_owned));
        entries.extend(bound.iter().map(BoundPorts::label_entry));
        *label = entries.join(",").into();
    }
}

/// Removes `host_ip` from the ports, and returns the addresses. A port with several addresses stays in the
/// list once.
fn take_addresses(ports: &mut Vec<Value>) -> Vec<BoundPorts> {
    let mut bound = Vec::new();
    let mut distinct_ports = BTreeSet::new();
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
        distinct_ports.insert(port.to_string())
    });

    // Join consecutive ports into runs.
    bound.sort();
    bound.dedup_by(|next, run| {
        let same_binding = run.address == next.address && run.protocol == next.protocol && run.is_auto == next.is_auto;
        let continues = run.last + 1 == next.first && same_binding;
        if continues {
            run.last = next.last;
        }
        continues
    });
    bound
}

impl BoundPorts {
    fn label_entry(&self) -> String {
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
