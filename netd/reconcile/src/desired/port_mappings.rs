//! Turns the port mappings of each endpoint into a service of this node alone, with ports in host mode.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{Backend, BackendId, BackendLocation, BackendState, MeshPort, MeshService, ipvs::VIP_MARKS};
use model::{EndpointId, Intent, Map, api::PortMapping};
use netd_agent::endpoints::{Endpoint, attachment::answers_on, endpoint_mac};

use super::HostFacts;

/// The log counts its services from 1, and the lower index wins a port.
const FIRST_INDEX: u32 = 0xfffe_0000;

/// `None` for an endpoint without port mappings.
pub(crate) fn service_index(e: &Endpoint) -> Option<u32> {
    e.mapped_ports()
        .next()
        .map(|(number, _)| FIRST_INDEX + u32::from(number))
}

/// Adds these services to those of the log.
pub(super) fn add_services(
    services: &mut BTreeMap<u32, MeshService>,
    intent: &Intent,
    host: &HostFacts,
    own: &Map<EndpointId, Endpoint>,
) {
    let mut mapped = Vec::from_iter(own.iter().filter_map(|(id, e)| {
        Some((
            service_index(e)?,
            id,
            e,
            intent.network_by_vni(e.vni)?.1,
            *host.ifindex.get(id)?,
        ))
    }));
    if mapped.is_empty() {
        return;
    }
    // A container has the same mappings on each of its networks. The one with its default route gets them.
    mapped.sort_by_key(|(_, _, e, network, _)| (network.internal, e.interface.len(), e.interface.clone()));
    let mut served = BTreeSet::new();
    let marks_of_log = services.values().flat_map(|s| &s.ports).map(|port| port.mark).collect();
    for (index, id, e, network, ifindex) in mapped {
        let ports = e
            .mapped_ports()
            .filter(|(_, port)| served.insert((port.proto, port.published, port.address)));
        let backend = Backend {
            vni: e.vni,
            v4: Some(network.v4(e.offset)),
            v6: network.v6(e.offset),
            mac: endpoint_mac(network, e.offset),
            location: BackendLocation::Local { ifindex },
            slot: None,
            state: BackendState::Active,
            weight: 1,
            endpoint_weight: 1,
        };
        let service = MeshService {
            ports: ports
                .map(|(number, port)| mesh_port(&port, mark(number, &marks_of_log), host))
                .collect(),
            backends: [(
                BackendId {
                    node: host.me,
                    endpoint: id.clone(),
                },
                backend,
            )]
            .into(),
            ..MeshService::default()
        };
        services.insert(index, service);
    }
}

/// Counts down from the last mark, which the log reaches only after millions of ports.
fn mark(number: u16, marks_of_log: &BTreeSet<u32>) -> u32 {
    let mut own = (1..VIP_MARKS - u32::from(number)).rev().step_by(1 << 16);
    own.find(|mark| !marks_of_log.contains(mark)).unwrap_or(VIP_MARKS)
}

fn mesh_port(port: &PortMapping, mark: u32, host: &HostFacts) -> MeshPort {
    let addresses = host
        .addresses
        .iter()
        .copied()
        .filter(|address| answers_on(port, *address));
    MeshPort {
        published: port.published,
        target: port.target,
        proto: port.proto,
        host: true,
        on: port.address.map(|address| {
            if address.is_unspecified() {
                addresses.collect()
            } else {
                [address].into()
            }
        }),
        mark,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_mark_is_the_log_s_or_given_twice() {
        let mut taken = BTreeSet::from([1, VIP_MARKS - 2, VIP_MARKS - 2 - (1 << 16)]);
        let of_log = taken.clone();
        assert!(
            (0..=u16::MAX)
                .map(|number| mark(number, &of_log))
                .all(|mark| mark < VIP_MARKS && taken.insert(mark))
        );
    }
}
