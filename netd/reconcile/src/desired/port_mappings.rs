//! Turns the port mappings of each endpoint into a service of this node alone, with ports in host mode.
//!
//! A port mapping forwards a port of this host to one container. It is not in the Raft log, so its service needs an
//! index and firewall marks that cannot collide with those that the log assigns.

use std::collections::{BTreeMap, BTreeSet};

use cluster::view::egress::leads_to_gateway;
use mesh::{Backend, BackendId, BackendLocation, BackendState, MeshPort, MeshService, ipvs::VIP_MARKS};
use model::{EndpointId, Intent, Map, Proto, api::PortMapping, intent::Network};
use netd_agent::endpoints::{Endpoint, attachment::answers_on, endpoint_mac};

use super::{HostFacts, ipv4_limits, nat64};

/// The first index of such services. The log counts from 1 and the lower index wins a contested port, so a
/// published port takes precedence over a mapping.
const FIRST_INDEX: u32 = 0xfffe_0000;

/// An attached endpoint that has port mappings.
struct MappedEndpoint<'a> {
    service_index: u32,
    id: &'a EndpointId,
    endpoint: &'a Endpoint,
    network: &'a Network,
    ifindex: u32,
}

impl MappedEndpoint<'_> {
    /// Whether the endpoint maps a UDP port, and no mapping's target is bound to an address on another network.
    fn may_follow_default_route(&self) -> bool {
        let targets = BTreeSet::from_iter(self.endpoint.mapped_ports().map(|(_, port)| (port.proto, port.target)));
        let is_bound_elsewhere = self.endpoint.bound_only.iter().any(|(proto, at)| {
            targets.contains(&(*proto, at.port())) && self.network.offset_of(at.ip()) != Some(self.endpoint.offset)
        });
        targets.iter().any(|(proto, _)| *proto == Proto::Udp) && !is_bound_elsewhere
    }

    /// Describes the endpoint as the only backend of its service.
    fn to_backend(&self) -> Backend {
        let offset = self.endpoint.offset;
        Backend {
            vni: self.endpoint.vni,
            v4: Some(self.network.v4(offset)),
            v6: self.network.v6(offset),
            mac: endpoint_mac(self.network, offset),
            location: BackendLocation::Local { ifindex: self.ifindex },
            slot: None,
            state: BackendState::Active,
            weight: 1,
            endpoint_weight: 1,
            is_suspected: false,
        }
    }
}

/// The index of the service that stands for the endpoint's port mappings. `None` if it has none.
pub(crate) fn service_index(endpoint: &Endpoint) -> Option<u32> {
    endpoint
        .mapped_ports()
        .next()
        .map(|(number, _)| FIRST_INDEX + u32::from(number))
}

/// Adds a service for each of this node's endpoints (`own`) that has port mappings.
pub(super) fn add_services(
    services: &mut BTreeMap<u32, MeshService>,
    intent: &Intent,
    host: &HostFacts,
    own: &Map<EndpointId, Endpoint>,
) {
    let mut mapped = Vec::from_iter(own.iter().filter_map(|(id, endpoint)| {
        Some(MappedEndpoint {
            service_index: service_index(endpoint)?,
            id,
            endpoint,
            network: intent.network_by_vni(endpoint.vni)?.1,
            ifindex: *host.ifindex.get(id)?,
        })
    }));
    if mapped.is_empty() {
        return;
    }

    // A container has the same mappings on each of its networks. Its first interface that is not internal gets them,
    // unless its replies follow the default route to a gateway. Comparing lengths first puts `eth2` before `eth10`.
    mapped.sort_by_key(|mapped| {
        let interface = &mapped.endpoint.interface;
        let service = mapped
            .endpoint
            .service
            .as_ref()
            .and_then(|name| intent.services.get(name));
        let has_gateway = service.is_some_and(|service| leads_to_gateway(intent, service, &mapped.endpoint.network));
        (
            !(has_gateway && mapped.may_follow_default_route()),
            mapped.network.internal,
            interface.len(),
            interface.clone(),
        )
    });

    let mut served = BTreeSet::new();
    let used_marks = services
        .values()
        .flat_map(|service| &service.ports)
        .map(|port| port.mark)
        .collect();
    for mapped in mapped {
        let mut ports = BTreeSet::new();
        for (number, port) in mapped.endpoint.mapped_ports() {
            let is_first_claim = served.insert((port.proto, port.published, port.address));
            if is_first_claim {
                ports.insert(mesh_port(&port, choose_mark(number, &used_marks), host));
            }
        }

        let backend_id = BackendId {
            node: host.me,
            endpoint: mapped.id.clone(),
        };
        let mut service = MeshService {
            ports,
            backends: [(backend_id.clone(), mapped.to_backend())].into(),
            nat64: nat64::for_service(
                intent,
                host,
                mapped.endpoint.service.as_ref(),
                std::iter::once(&mapped.endpoint.network),
            ),
            ..MeshService::default()
        };
        let is_closed = |port: &MeshPort| {
            [port.published, port.target]
                .into_iter()
                .any(|number| ipv4_limits::is_closed(host, port.proto, number..=number))
        };
        if service.ports.iter().any(is_closed) {
            ipv4_limits::admit_only_ipv4(&mut service);
        }
        if mapped.network.subnet6.is_some() {
            nat64::record_ipv4_ports(&mut service, &backend_id, || mapped.endpoint.ports_without_ipv6(intent));
        }
        services.insert(mapped.service_index, service);
    }
}

/// Chooses a free firewall mark for the mapping with this number. It counts down from the last mark, which the log
/// reaches only after millions of ports. Steps of 2^16 keep the candidates of different mappings apart.
fn choose_mark(number: u16, used_marks: &BTreeSet<u32>) -> u32 {
    let mut candidates = (1..VIP_MARKS - u32::from(number)).rev().step_by(1 << 16);
    candidates.find(|mark| !used_marks.contains(mark)).unwrap_or(VIP_MARKS)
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
                .map(|number| choose_mark(number, &of_log))
                .all(|mark| mark < VIP_MARKS && taken.insert(mark))
        );
    }
}
