//! Judges the UDP flows whose backends the eBPF data path remembers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use ebpf_abi::nat64;
use ipnet::IpNet;
use model::Proto;

use crate::{
    desired::{Backend, BackendId, BackendState, MeshPort, MeshRange, MeshService, vip_addresses},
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
    let has_moved = has_host_mode && before.is_none_or(|before| runs_here(before) != runs_here(after));

    let mut backends = after.backends.values();
    let has_draining = backends.any(|backend| backend.state != BackendState::Active);
    let has_silent = after.silent.values().flatten().any(|port| port.proto == Proto::Udp);
    let families_changed =
        udp_ports(after).next().is_some() && before.is_some_and(|before| before.nat64 != after.nat64);
    let had_listener = before.is_some_and(|before| before.has_udp_listener);
    let backends_changed = (had_listener || after.has_udp_listener)
        && (has_draining || has_silent)
        && (!had_listener || !changed_udp_backends(before, after).is_empty());
    let may_reply_elsewhere =
        after.reply_networks.len() > 1 && before.is_none_or(|before| before.reply_networks != after.reply_networks);
    !same_ports || may_reply_elsewhere || families_changed || !same_ranges || has_moved || backends_changed
}

/// The backends that have begun or ceased to take or to keep UDP flows. Without `before`, that may be all.
pub fn changed_udp_backends<'a>(before: Option<&MeshService>, after: &'a MeshService) -> Vec<&'a BackendId> {
    let Some(before) = before else {
        return after.backends.keys().collect();
    };
    let changed = after
        .backends
        .iter()
        .filter(|&(id, backend)| match before.backends.get(id) {
            Some(former) => {
                former.state != backend.state
                    || before.silent.get(id) != after.silent.get(id)
                    || before.keeps_udp_flows.contains(id) != after.keeps_udp_flows.contains(id)
            }
            // A task that is starting has no flows, and takes none.
            None => backend.state == BackendState::Active,
        });
    changed.map(|(id, _)| id).collect()
}

fn runs_here(service: &MeshService) -> bool {
    service.backends.values().any(Backend::is_local)
}

fn udp_ports(service: &MeshService) -> impl Iterator<Item = &MeshPort> {
    service.ports.iter().filter(|port| port.proto == Proto::Udp)
}

fn udp_ranges(service: &MeshService) -> impl Iterator<Item = &MeshRange> {
    service.ranges.iter().filter(|range| range.proto == Proto::Udp)
}

/// The addresses of the backends at which the flows to one destination may stay.
type Staying = BTreeSet<IpAddr>;

/// Some services, by the destinations of their UDP flows. A flow to any other service is never stale.
#[derive(Default)]
pub struct UdpServices<'a> {
    /// By VIP and published port. `None` stands for all other ports.
    vips: BTreeMap<(IpAddr, Option<u16>), Staying>,
    ports: BTreeMap<u16, Vec<(&'a MeshPort, Staying)>>,
    ranges: Vec<(&'a MeshRange, Staying)>,
    /// The backends whose tasks serve UDP on another network, by their default route or a bound address, each
    /// with its service's subnets.
    off_reply_network: BTreeMap<IpAddr, &'a [IpNet]>,
}

impl<'a> UdpServices<'a> {
    /// `services` must be in the order of their indices, since the first one wins a contested port.
    pub fn new(services: impl IntoIterator<Item = &'a MeshService>) -> Self {
        let mut index = UdpServices::default();
        for service in services {
            index.add_vips(service);
            index.add_backends_off_reply_network(service);

            // Without a local task, a port in host mode may belong to another service.
            let runs_here = runs_here(service);
            for port in udp_ports(service).filter(|port| runs_here || !port.host) {
                let staying = find_staying(service, Some(port), |backend| !port.host || backend.is_local());
                index.ports.entry(port.published).or_default().push((port, staying));
            }
            for range in udp_ranges(service).filter(|range| runs_here || !range.host) {
                let staying = find_staying(service, None, |backend| !range.host || backend.is_local());
                index.ranges.push((range, staying));
            }
        }
        index
    }

    fn add_vips(&mut self, service: &MeshService) {
        for (vni, vip) in &service.vips {
            for port in udp_ports(service).filter(|port| !port.host).map(Some).chain([None]) {
                let staying = find_staying(service, port, |backend| backend.vni == *vni);
                for address in vip_addresses(vip) {
                    self.vips
                        .insert((address, port.map(|port| port.published)), staying.clone());
                }
            }
        }
    }

    fn add_backends_off_reply_network(&mut self, service: &'a MeshService) {
        if service.reply_networks.len() < 2 {
            return;
        }

        for family in Family::ALL {
            let mut by_task: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for (id, backend) in &service.backends {
                if let Some((slot, address)) = backend.slot.zip(backend.address(family)) {
                    let rank = service.reply_rank(backend.vni);
                    by_task.entry((id.node, slot)).or_default().push((rank, address));
                }
            }

            for backends in by_task.values() {
                let best_rank = backends.iter().map(|(rank, _)| *rank).min();
                for (_, address) in backends.iter().filter(|(rank, _)| Some(*rank) != best_rank) {
                    self.off_reply_network.insert(*address, &service.reply_subnets);
                }
            }
        }
    }

    /// Whether the task at `current` serves `client` on another network, because its default route or its server's
    /// bound address is there.
    pub fn serves_on_other_network(&self, client: IpAddr, current: IpAddr) -> bool {
        let subnets = self.off_reply_network.get(&current);
        subnets.is_some_and(|subnets| !subnets.iter().any(|subnet| subnet.contains(&client)))
    }

    /// Whether a flow to the virtual address `to` must leave the backend at `current`.
    pub fn is_stale_at_vip(&self, to: SocketAddr, current: IpAddr) -> bool {
        let published = self.vips.get(&(to.ip(), Some(to.port())));
        published
            .or_else(|| self.vips.get(&(to.ip(), None)))
            .is_some_and(|staying| !staying.contains(&current))
    }

    /// Whether a flow to `to`, a port of this node, must leave the backend at `current`.
    pub fn is_stale_at_node(&self, to: SocketAddr, current: IpAddr) -> bool {
        for (port, staying) in self.ports.get(&to.port()).into_iter().flatten() {
            let is_translated = to.ip() == nat64::port_address(port.mark);
            if is_translated || port.on.as_ref().is_none_or(|on| on.contains(&to.ip())) {
                return !staying.contains(&current);
            }
        }

        for (range, staying) in &self.ranges {
            let has_port = (range.first..=range.last).contains(&to.port());
            let is_translated = nat64::is_range_address(to.ip()) && range.on.iter().flatten().any(IpAddr::is_ipv6);
            if has_port && (is_translated || range.on.as_ref().is_none_or(|on| on.contains(&to.ip()))) {
                return !staying.contains(&current);
            }
        }
        false
    }
}

/// Finds the backends of a port that take new flows or keep theirs. If none takes new flows, all keep theirs.
fn find_staying(service: &MeshService, port: Option<&MeshPort>, is_in_reach: impl Fn(&Backend) -> bool) -> Staying {
    let mut staying = Staying::new();
    for family in Family::ALL {
        let mut leaving = Vec::new();
        let mut has_successor = family == Family::V6 && port.is_some_and(|port| service.translates_port(port));
        for (id, backend) in service.backends.iter().filter(|(_, backend)| is_in_reach(backend)) {
            let Some(address) = backend.address(family) else {
                continue;
            };
            let takes_new_flows = match port {
                Some(port) => service.takes_new_flows_in(family, id, backend, port),
                None => backend.state == BackendState::Active,
            };

            has_successor |= takes_new_flows;
            if takes_new_flows || service.keeps_udp_flows_at(id, port) {
                staying.insert(address);
            } else {
                leaving.push(address);
            }
        }

        if !has_successor {
            staying.extend(leaving);
        }
    }
    staying
}

#[cfg(test)]
mod tests {
    use model::{Mac, NodeId, Vni, row::Datapath};

    use super::*;
    use crate::desired::{
        BackendLocation,
        BackendState::{Active, Draining},
    };

    /// A service on 53/udp with remote backends from 10.0.0.1 on.
    fn dns_service(states: &[BackendState]) -> MeshService {
        let mut service = MeshService {
            has_udp_listener: true,
            ..MeshService::default()
        };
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
                is_suspected: false,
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
        keeping.silent = silent.silent;
        assert!(leaves_first_backend(&keeping, 53));
    }

    #[test]
    fn an_outside_client_follows_the_default_route_to_another_network() {
        let [front, back] = [4096, 4097].map(|number| Vni::try_from(number).unwrap());
        let mut before = dns_service(&[Active, Active]);
        for (backend, (vni, subnet)) in before.backends.values_mut().zip([(front, 0), (back, 1)]) {
            backend.slot = Some(1);
            backend.vni = vni;
            backend.v4 = Some([10, 0, subnet, 1].into());
        }
        before.reply_networks = vec![front, back];
        before.reply_subnets = vec!["10.0.0.0/24".parse().unwrap(), "10.0.1.0/24".parse().unwrap()];
        let after = MeshService {
            reply_networks: vec![back, front],
            ..before.clone()
        };
        assert!(may_strand_udp_flows(Some(&before), &after));
        assert!(!may_strand_udp_flows(Some(&after), &after));

        for (service, client, current, moves) in [
            (&before, [198, 18, 0, 99], [10, 0, 0, 1], false),
            (&after, [198, 18, 0, 99], [10, 0, 0, 1], true),
            (&after, [198, 18, 0, 99], [10, 0, 1, 1], false),
            (&after, [10, 0, 0, 77], [10, 0, 0, 1], false),
        ] {
            let found = UdpServices::new([service]).serves_on_other_network(client.into(), current.into());
            assert_eq!(found, moves, "{client:?} at {current:?}");
        }
    }

    #[test]
    fn only_a_change_that_moves_udp_flows_costs_a_sweep() {
        for (before, after, has_udp_listener, is_due) in [
            (&[Active, Active][..], [Draining, Active], true, true),
            (&[Active, Active], [Draining, Active], false, false),
            (&[Draining], [Draining, Active], true, true),
            (&[Draining, Active], [Draining, Active], true, false),
            (&[Active], [Active, Draining], true, false),
        ] {
            let [old, new] = [before, &after[..]].map(|states| MeshService {
                has_udp_listener,
                ..dns_service(states)
            });
            assert_eq!(may_strand_udp_flows(Some(&old), &new), is_due, "{before:?} {after:?}");
        }
    }
}
