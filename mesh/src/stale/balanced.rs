//! Judges the UDP flows whose backends the eBPF data path remembers.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use ebpf_abi::nat64;
use model::{Proto, Vni};

use crate::{
    desired::{Backend, BackendState, MeshPort, MeshRange, MeshService, vip_addresses},
    family::Family,
};

/// Whether the change of a service may leave UDP flows with a wrong backend. `before` is `None` if it is unknown.
///
/// The removal of a backend does not count, because the programs notice that themselves.
pub fn may_strand_udp_flows(before: Option<&MeshService>, after: &MeshService) -> bool {
    let same_ports = before.into_iter().flat_map(udp_ports).eq(udp_ports(after));
    let same_ranges = before.into_iter().flat_map(udp_ranges).eq(udp_ranges(after));
    // A port in host mode passes from one service to another when their tasks move.
    let has_host_mode = udp_ports(after).any(|port| port.host) || udp_ranges(after).any(|range| range.host);

    let mut backends = after.backends.values();
    let has_draining = backends.any(|backend| backend.state == BackendState::Draining);
    let has_silent = after.silent.values().flatten().any(|port| port.proto == Proto::Udp);
    let families_changed =
        udp_ports(after).next().is_some() && before.is_some_and(|before| before.nat64 != after.nat64);
    !same_ports || families_changed || !same_ranges || has_host_mode || has_draining || has_silent
}

fn udp_ports(service: &MeshService) -> impl Iterator<Item = &MeshPort> {
    service.ports.iter().filter(|port| port.proto == Proto::Udp)
}

fn udp_ranges(service: &MeshService) -> impl Iterator<Item = &MeshRange> {
    service.ranges.iter().filter(|range| range.proto == Proto::Udp)
}

/// Some services, by the destinations of their UDP flows. A flow to any other service is never stale.
#[derive(Default)]
pub struct UdpServices<'a> {
    vips: BTreeMap<IpAddr, (&'a MeshService, Vni)>,
    ports: BTreeMap<u16, Vec<(&'a MeshService, &'a MeshPort)>>,
    ranges: Vec<(&'a MeshService, &'a MeshRange)>,
}

impl<'a> UdpServices<'a> {
    /// `services` must be in the order of their indices, since the first one wins a contested port.
    pub fn new(services: impl IntoIterator<Item = &'a MeshService>) -> Self {
        let mut index = UdpServices::default();
        for service in services {
            for (vni, vip) in &service.vips {
                index
                    .vips
                    .extend(vip_addresses(vip).map(|address| (address, (service, *vni))));
            }

            // Without a local task, a port in host mode may belong to another service.
            let runs_here = service.backends.values().any(Backend::is_local);
            for port in udp_ports(service).filter(|port| runs_here || !port.host) {
                index.ports.entry(port.published).or_default().push((service, port));
            }
            for range in udp_ranges(service).filter(|range| runs_here || !range.host) {
                index.ranges.push((service, range));
            }
        }
        index
    }

    /// Whether a flow to the virtual address `to` must leave the backend at `current`.
    pub fn is_stale_at_vip(&self, to: SocketAddr, current: IpAddr) -> bool {
        let Some(&(service, vni)) = self.vips.get(&to.ip()) else {
            return false;
        };
        let port = udp_ports(service).find(|port| !port.host && port.published == to.port());
        must_leave(service, port, current, |backend| backend.vni == vni)
    }

    /// Whether a flow to `to`, a port of this node, must leave the backend at `current`.
    pub fn is_stale_at_node(&self, to: SocketAddr, current: IpAddr) -> bool {
        for (service, port) in self.ports.get(&to.port()).into_iter().flatten() {
            let is_translated = to.ip() == nat64::port_address(port.mark);
            if is_translated || port.on.as_ref().is_none_or(|on| on.contains(&to.ip())) {
                return must_leave(service, Some(port), current, |backend| !port.host || backend.is_local());
            }
        }

        for (service, range) in &self.ranges {
            let has_port = (range.first..=range.last).contains(&to.port());
            let is_translated = nat64::is_range_address(to.ip()) && range.on.iter().flatten().any(IpAddr::is_ipv6);
            if has_port && (is_translated || range.on.as_ref().is_none_or(|on| on.contains(&to.ip()))) {
                return must_leave(service, None, current, |backend| !range.host || backend.is_local());
            }
        }
        false
    }
}

/// Whether `current` is no backend of the port, or takes no new flows while another one does.
fn must_leave(
    service: &MeshService,
    port: Option<&MeshPort>,
    current: IpAddr,
    is_in_reach: impl Fn(&Backend) -> bool,
) -> bool {
    let mut is_backend = false;
    let mut has_successor = current.is_ipv6() && port.is_some_and(|port| service.translates_port(port));
    for (id, backend) in service.backends.iter().filter(|(_, backend)| is_in_reach(backend)) {
        let Some(address) = backend.address(Family::of(current)) else {
            continue;
        };
        let takes_new_flows = match port {
            Some(port) => service.takes_new_flows_in(Family::of(current), id, backend, port),
            None => backend.state == BackendState::Active,
        };

        if address == current && (takes_new_flows || service.keeps_udp_flows.contains(id)) {
            return false;
        }
        is_backend |= address == current;
        has_successor |= takes_new_flows;
    }
    !is_backend || has_successor
}

#[cfg(test)]
mod tests {
    use model::{Mac, NodeId, row::Datapath};

    use super::*;
    use crate::desired::{
        BackendId, BackendLocation,
        BackendState::{Active, Draining},
    };

    /// A service on 53/udp with remote backends from 10.0.0.1 on.
    fn dns_service(states: &[BackendState]) -> MeshService {
        let mut service = MeshService::default();
        service.ports.insert(MeshPort {
            published: 53,
            target: 53,
            proto: Proto::Udp,
            host: false,
            on: None,
            mark: 1,
        });
        for (number, state) in (1..).zip(states) {
            let id = BackendId {
                node: NodeId(2),
                endpoint: format!("dns.{number}").parse().unwrap(),
            };
            let backend = Backend {
                vni: Vni::try_from(4096).unwrap(),
                v4: Some([10, 0, 0, number].into()),
                v6: None,
                mac: Mac([2, 0, 0, 0, 0, number]),
                location: BackendLocation::Remote {
                    vtep: [198, 18, 0, 2].into(),
                    datapath: Datapath::Ebpf,
                },
                slot: None,
                state: *state,
                weight: 1,
                endpoint_weight: 1,
            };
            service.backends.insert(id, backend);
        }
        service
    }

    fn leaves_first_backend(service: &MeshService, port: u16) -> bool {
        UdpServices::new([service]).is_stale_at_node(([198, 18, 0, 1], port).into(), [10, 0, 0, 1].into())
    }

    #[test]
    fn a_flow_leaves_a_draining_backend_only_for_an_active_one() {
        for (states, leaves) in [
            (&[Active, Draining][..], false),
            (&[Draining, Active], true),
            (&[Draining, Draining], false),
            // The backend belongs to the port's former service.
            (&[], true),
        ] {
            assert_eq!(leaves_first_backend(&dns_service(states), 53), leaves, "{states:?}");
            assert!(!leaves_first_backend(&dns_service(states), 54));
        }
    }

    #[test]
    fn a_flow_leaves_a_backend_without_a_listener_but_not_one_that_keeps_its_flows() {
        let before = dns_service(&[Active, Active]);
        let first = before.backends.keys().next().unwrap();
        assert!(!may_strand_udp_flows(Some(&before), &before));

        let mut silent = before.clone();
        silent.silent.insert(first.clone(), before.ports.clone());
        assert!(may_strand_udp_flows(Some(&before), &silent) && leaves_first_backend(&silent, 53));

        let mut keeping = dns_service(&[Draining, Active]);
        keeping.keeps_udp_flows.insert(first.clone());
        assert!(!leaves_first_backend(&keeping, 53));
    }
}
