//! Finds the databases' ports that a service publishes to everybody.
//!
//! That is rarely meant: `docker stack deploy` drops the address from `127.0.0.1:5432:5432` before netd sees it.

use crate::{PortSpec, Proto, PublishAddress, ServiceSpec, databases::database_on, spec::PortList};

/// A wider range, as for passive FTP, includes such a port only by chance.
const MAX_RANGE_PORTS: usize = 16;

/// Returns each such port with the name of its database. Any allow list is a choice, even one that admits everybody.
pub fn find(spec: &ServiceSpec) -> Vec<(PortSpec, &'static str)> {
    let mut ports = PortList::of(spec);
    ports.ranges.retain(|range| range.numbers().len() <= MAX_RANGE_PORTS);
    let open = ports
        .expanded()
        .filter(|port| port.proto == Proto::Tcp && port.on == PublishAddress::All && spec.allow_from.is_empty());
    let named = |port: PortSpec| Some((port, database_on(port.target)?));
    open.filter_map(named).collect()
}
