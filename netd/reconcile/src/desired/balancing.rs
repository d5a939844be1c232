//! Derives this node's desired load-balancing state from the view.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use cluster::{
    rows::Facts,
    view::{
        EndpointFact, ServiceSelection, distance, endpoints, endpoints_at, forwards, node_row, out_because,
        some_translate_early, target_there,
    },
};
use mesh::{Backend, BackendId, BackendLocation, BackendState, MeshPort};
use model::{
    EndpointId, EndpointState, Intent, Name, NodeId, Proto, PublishAddress, PublishMode,
    intent::{PublishedPort, Service, Vip},
    row::listens,
    spec::Lb,
};
use netd_agent::endpoints::{Endpoint, endpoint_mac};

use super::{HostFacts, port_mappings, routed_addresses, underlay};

/// The desired mesh. This node's endpoints (`own`) enter the maps as soon as they are attached, before their rows say
/// ready. So the first packet from another node finds them.
pub fn desired_mesh(
    intent: &Intent,
    facts: &Facts,
    host: &HostFacts,
    own: &BTreeMap<EndpointId, Endpoint>,
) -> mesh::DesiredMesh {
    desired_mesh_for(intent, facts, host, own, None)
}

/// Like `desired_mesh`, for selected services. `None` selects all.
pub(super) fn desired_mesh_for(
    intent: &Intent,
    facts: &Facts,
    host: &HostFacts,
    own: &BTreeMap<EndpointId, Endpoint>,
    only: Option<&ServiceSelection>,
) -> mesh::DesiredMesh {
    let known = |name: Option<&Name>| {
        let name = name.filter(|n| only.is_none_or(|only| only.services.contains(*n)))?;
        intent.services.get(name)
    };
    let all: Box<dyn Iterator<Item = &Service>> = match only {
        None => Box::new(intent.services.values()),
        Some(only) => Box::new(only.services.iter().filter_map(|n| intent.services.get(n))),
    };
    let rows: Box<dyn Iterator<Item = EndpointFact<'_>>> = match only {
        None => Box::new(endpoints(intent, facts)),
        Some(only) => Box::new(endpoints_at(intent, facts, &only.rows)),
    };
    let mut services: BTreeMap<u32, mesh::MeshService> = BTreeMap::new();
    let mut preferences = BTreeMap::new();
    for service in all {
        if !service.spec.fields.prefer.is_empty() {
            preferences.insert(service.index, &service.spec.fields.prefer);
        }
        let vips = || {
            let known = |(net, vip): (_, &Vip)| Some((intent.networks.get(net)?, *vip));
            service.vips.iter().filter_map(known)
        };
        let ports = service.ports.values().map(|p| mesh_port(p, host)).collect();
        services.insert(
            service.index,
            mesh::MeshService {
                vips: vips().map(|(net, vip)| (net.vni, vip)).collect(),
                vip_marks: vips()
                    .filter_map(|(net, vip)| Some((net.vni, net.offset(vip.v4)?)))
                    .collect(),
                traffic: service.spec.traffic.clone(),
                ports,
                ranges: service
                    .spec
                    .fields
                    .port_ranges
                    .iter()
                    .map(|range| mesh_range(range, host))
                    .collect(),
                ..mesh::MeshService::default()
            },
        );
    }
    let mut not_listening: BTreeMap<u32, BTreeSet<BackendId>> = BTreeMap::new();
    for e in rows {
        let Some(service) = known(e.row.service.as_ref()) else {
            continue;
        };
        let Some(wanted) = services.get_mut(&service.index) else {
            continue;
        };
        let state = match (out_because(intent, facts, e), e.row.state) {
            // Local state overrides a row from before a restart.
            (None, _) if e.node == host.me && !own.get(e.id).is_some_and(|o| o.serves(intent)) => {
                BackendState::Draining
            }
            (None, _) if e.row.extras.weight.get() == 0 => BackendState::Draining,
            (None, _) => BackendState::Active,
            (Some(_), EndpointState::Draining) if forwards(facts, e.node) => BackendState::Draining,
            _ => continue,
        };
        let Some(location) = backend_location(intent, facts, host, e) else {
            continue;
        };
        let backend = Backend {
            vni: e.row.vni,
            v4: e.row.v4,
            v6: e.row.v6,
            mac: e.row.mac,
            location,
            slot: e.row.slot,
            state,
            weight: node_weight(intent, e.node),
            endpoint_weight: e.row.extras.weight.get(),
        };
        let id = BackendId {
            node: e.node,
            endpoint: e.id.clone(),
        };
        if e.node != host.me {
            let listens = |port| listens(&e.row.listening, port);
            set_target_ports(wanted, &id, service, host, |p| target_there(service, e.row, p), listens);
            if e.row.listening.is_empty() {
                not_listening.entry(service.index).or_default().insert(id.clone());
            }
        }
        wanted.backends.insert(id, backend);
    }
    for (id, e) in own {
        let Some(service) = known(e.service.as_ref()) else {
            continue;
        };
        let (Some(wanted), Some((_, network)), Some(ifindex)) = (
            services.get_mut(&service.index),
            intent.network_by_vni(e.vni),
            host.ifindex.get(id),
        ) else {
            continue;
        };
        let key = BackendId {
            node: host.me,
            endpoint: id.clone(),
        };
        // For our own endpoints, local state overrides the row.
        let listens = |port| e.listening.contains(&port);
        set_target_ports(wanted, &key, service, host, |p| e.target(service, p), listens);
        if e.listening.is_empty() {
            not_listening.entry(service.index).or_default().insert(key.clone());
        }
        wanted.backends.entry(key).or_insert_with(|| Backend {
            vni: e.vni,
            v4: Some(network.v4(e.offset)),
            v6: network.v6(e.offset),
            mac: endpoint_mac(network, e.offset),
            location: BackendLocation::Local { ifindex: *ifindex },
            slot: e.slot,
            state: BackendState::Draining,
            weight: node_weight(intent, host.me),
            endpoint_weight: e.extras.weight.get(),
        });
    }
    for (index, not_listening) in &not_listening {
        services
            .get_mut(index)
            .into_iter()
            .for_each(|s| drain_not_listening(s, not_listening));
    }
    services.values_mut().for_each(open_unheard_ports);
    for (index, prefer) in preferences {
        if let Some(service) = services.get_mut(&index) {
            let nodes = service.backends.keys().map(|id| id.node);
            service.distances = nodes
                .map(|node| (node, distance(intent, prefer, host.me, node)))
                .collect();
        }
    }
    if only.is_none() {
        port_mappings::add_services(&mut services, intent, host, own);
    }
    let node = mesh::MeshNode {
        id: host.me,
        vtep: host.vtep,
        datapath: host.datapath,
    };
    mesh::DesiredMesh {
        node,
        local: host.addresses.clone(),
        local_prefixes: host
            .local_routes
            .keys()
            .copied()
            .filter(|to| to.prefix_len() < to.max_prefix_len())
            .collect(),
        early: some_translate_early(intent, facts),
        services,
    }
}

/// A node's balancing weight, from its label.
fn node_weight(intent: &Intent, node: NodeId) -> u16 {
    let label = intent.nodes.get(&node).and_then(|n| n.labels.get(Lb::WEIGHT));
    label.and_then(|text| text.parse().ok()).unwrap_or(1)
}

/// Keeps new connections from backends that listen nowhere, if others in the service do listen. Without a published
/// port, that is the only sign that they are still starting.
fn drain_not_listening(service: &mut mesh::MeshService, not_listening: &BTreeSet<BackendId>) {
    let listens = |(id, b): (&BackendId, &Backend)| b.state == BackendState::Active && !not_listening.contains(id);
    if service.backends.iter().any(listens) {
        let not_listening = service.backends.iter_mut().filter(|(id, _)| not_listening.contains(id));
        not_listening.for_each(|(_, b)| b.state = BackendState::Draining);
    }
}

/// Leads a port to all active backends if none of them is known to listen there. The news of a listener takes up to a
/// second, and clients of passive FTP or RTP come sooner. If the port is closed, the task's kernel refuses.
fn open_unheard_ports(service: &mut mesh::MeshService) {
    if service.silent.is_empty() {
        return;
    }
    let is_heard = |port: &&MeshPort| {
        let in_reach = |b: &Backend| !port.host || matches!(b.location, BackendLocation::Local { .. });
        let mut backends = service.backends.iter();
        backends.any(|(id, b)| in_reach(b) && service.takes(id, b, port))
    };
    let heard: BTreeSet<&MeshPort> = service.ports.iter().filter(is_heard).collect();
    service.silent.retain(|_, ports| {
        ports.retain(|port| heard.contains(port));
        !ports.is_empty()
    });
}

/// Sets a backend's target ports, and marks those without a listener. A task started before a port was published may
/// already listen on it.
fn set_target_ports(
    wanted: &mut mesh::MeshService,
    id: &BackendId,
    service: &Service,
    host: &HostFacts,
    target: impl Fn(&PublishedPort) -> Option<u16>,
    listens: impl Fn((Proto, u16)) -> bool,
) {
    let mut targets = BTreeMap::new();
    let mut silent = BTreeSet::new();
    for p in service.ports.values() {
        let at = target(p).unwrap_or(p.spec.target);
        if at != p.spec.target {
            targets.insert(mesh_port(p, host), at);
        }
        if !listens((p.spec.proto, at)) {
            silent.insert(mesh_port(p, host));
        }
    }
    if !targets.is_empty() {
        wanted.others.insert(id.clone(), targets);
    }
    if !silent.is_empty() {
        wanted.silent.insert(id.clone(), silent);
    }
}

/// A published port with the local addresses that it applies to.
fn mesh_port(published: &PublishedPort, host: &HostFacts) -> MeshPort {
    let spec = &published.spec;
    MeshPort {
        published: spec.published,
        target: spec.target,
        proto: spec.proto,
        host: spec.mode == PublishMode::Host,
        on: selected_addresses(spec.on, host),
        mark: published.mark,
    }
}

fn mesh_range(range: &model::PortRange, host: &HostFacts) -> mesh::MeshRange {
    mesh::MeshRange {
        first: range.first,
        last: range.last,
        proto: range.proto,
        host: range.mode == PublishMode::Host,
        on: selected_addresses(range.on, host),
    }
}

/// `None` stands for all.
fn selected_addresses(on: PublishAddress, host: &HostFacts) -> Option<BTreeSet<IpAddr>> {
    match on {
        PublishAddress::All => None,
        PublishAddress::Address(a) => Some(BTreeSet::from([a])),
        PublishAddress::Device(d) => {
            let own = host.devices.get(d.as_str()).into_iter().flatten().copied();
            // `lo:80` must stay private, although `lo` is the usual device of such routes.
            let routed =
                routed_addresses(&host.local_routes).filter(|(_, device)| *device == d.as_str() && *device != "lo");
            Some(own.chain(routed.map(|(address, _)| address)).collect())
        }
    }
}

/// Locates an endpoint. Returns `None` if it is unreachable, e.g. because its interface or its node's row is still
/// missing.
fn backend_location(intent: &Intent, facts: &Facts, host: &HostFacts, e: EndpointFact<'_>) -> Option<BackendLocation> {
    if e.node == host.me {
        return host.ifindex.get(e.id).map(|i| BackendLocation::Local { ifindex: *i });
    }
    let row = node_row(facts, e.node).filter(|_| !facts.unreached.contains(&e.node))?;
    let mut vtep = underlay::tunnel_destination(intent, host, e.node, row).ok()?;
    // The lowering must still recognise this node's own address.
    if host.datapath == model::row::Datapath::Ebpf && vtep != host.vtep {
        vtep = overlay::vtep_in_maps(e.node, vtep).into();
    }
    Some(BackendLocation::Remote {
        vtep,
        datapath: row.datapath,
    })
}

#[cfg(test)]
mod tests {

    use model::EndpointRow;

    use model::{Vni, intent::Network};

    use super::*;

    #[test]
    fn an_endpoint_of_ours_is_in_the_maps_before_its_row_is() {
        let vni = Vni::try_from(4097).unwrap();
        let mut intent = Intent::default();
        let network = Network {
            vni,
            subnet: "10.77.0.0/16".parse().unwrap(),
            subnet6: None,
            further_subnets: Vec::new(),
            internal: false,
            mtu: None,
        };
        intent.networks.insert("app".parse().unwrap(), network);
        let service = Service {
            index: 7,
            generation: 1,
            ..Service::default()
        };
        intent.services.insert("web".parse().unwrap(), service);
        let id: EndpointId = "web.1".parse().unwrap();
        let endpoint = Endpoint {
            vni,
            network: "app".parse().unwrap(),
            netns: "/t".into(),
            owns_netns: true,
            interface: "eth0".into(),
            offset: 4096,
            service: Some("web".parse().unwrap()),
            slot: Some(1),
            primary: None,
            draining: false,
            healthy: None,
            running: None,
            origin: None,
            listening: Default::default(),
            served: false,
            loopback: Default::default(),
            names: Default::default(),
            follows_swarm: false,
            chosen_at: 0,
            attached: false,
            problem: None,
            extras: Default::default(),
            runner: None,
            process: None,
            docker: false,
            dns: Vec::new(),
            ended: false,
            cancelled_drains: 0,
            attachment: None,
        };
        let own = BTreeMap::from([(id.clone(), endpoint)]);
        let mut host = HostFacts {
            me: NodeId(1),
            datapath: model::row::Datapath::Ebpf,
            vtep: [198, 18, 0, 1].into(),
            vxlan_port: 4789,
            underlay_mtu: 1500,
            uplinks: Default::default(),
            ingress_devices: Default::default(),
            reply_tables: Default::default(),
            local_routes: Default::default(),
            direct_tunnel: true,
            floating: Default::default(),
            protection: Default::default(),
            addresses: Default::default(),
            devices: Default::default(),
            ifindex: BTreeMap::new(),
        };
        let wanted = desired_mesh(&intent, &Facts::default(), &host, &own);
        assert!(wanted.services[&7].backends.is_empty(), "no interface yet");
        host.ifindex.insert(id, 5);
        let wanted = desired_mesh(&intent, &Facts::default(), &host, &own);
        let states: Vec<BackendState> = wanted.services[&7].backends.values().map(|b| b.state).collect();
        assert_eq!(states, [BackendState::Draining], "known, but takes no new flows");
    }

    #[test]
    fn where_ports_lead_at_a_task_that_a_change_has_not_reached() {
        use model::intent::{Pending, Rollout, RolloutState, SlotSet};
        let host = HostFacts {
            me: NodeId(1),
            datapath: model::row::Datapath::Ebpf,
            vtep: [198, 18, 0, 1].into(),
            vxlan_port: 4789,
            underlay_mtu: 1500,
            uplinks: Default::default(),
            ingress_devices: Default::default(),
            reply_tables: Default::default(),
            local_routes: Default::default(),
            direct_tunnel: true,
            floating: Default::default(),
            protection: Default::default(),
            addresses: Default::default(),
            devices: Default::default(),
            ifindex: BTreeMap::new(),
        };
        let mut service = Service {
            generation: 2,
            ..Service::default()
        };
        service.spec.publish = vec!["80:9090".parse().unwrap(), "443".parse().unwrap()];
        for spec in &service.spec.publish {
            let port = PublishedPort {
                spec: *spec,
                auto: false,
                mark: 1,
            };
            service.ports.insert(spec.key(), port);
        }
        let mut before = service.spec.clone();
        before.publish = vec!["80:8080".parse().unwrap()];
        service.rollout = Some(Rollout {
            state: RolloutState::Updating,
            pending: vec![Pending {
                spec: Box::new(before),
                generation: 1,
                slots: SlotSet(vec![(1, 1)]),
            }],
            surge: SlotSet::default(),
            message: String::new(),
        });
        let describe = |slot, on: &[u16]| {
            let mut wanted = mesh::MeshService::default();
            let id = backend(1);
            let target = |p: &PublishedPort| service.target(slot, p);
            set_target_ports(&mut wanted, &id, &service, &host, target, |(_, port)| {
                on.contains(&port)
            });
            let numbers = |p: &MeshPort| p.published;
            let others = wanted.others.remove(&id).unwrap_or_default();
            let silent = wanted.silent.remove(&id).unwrap_or_default();
            let others: Vec<(u16, u16)> = others.iter().map(|(p, at)| (numbers(p), *at)).collect();
            (others, silent.iter().map(numbers).collect::<Vec<_>>())
        };
        assert_eq!(describe(Some(1), &[8080]), (vec![(80, 8080)], vec![443]));
        assert_eq!(
            describe(Some(1), &[8080, 443]),
            (vec![(80, 8080)], vec![]),
            "it happens to listen there"
        );
        for slot in [Some(2), None] {
            assert_eq!(describe(slot, &[9090, 443]), (vec![], vec![]));
            assert_eq!(describe(slot, &[443]), (vec![], vec![80]));
        }
    }

    fn backend(n: u64) -> BackendId {
        BackendId {
            node: NodeId(n),
            endpoint: format!("web.{n}").parse().unwrap(),
        }
    }

    #[test]
    fn a_port_without_a_listener_is_reported_and_holds_up_nothing_else() {
        use cluster::view::served;
        use cluster::view::silence;

        let shop: Name = "shop".parse().unwrap();
        let mut service = Service::default();
        for (mark, text) in [(1, "8090:80"), (2, "8443:443")] {
            let port = PublishedPort {
                spec: text.parse().unwrap(),
                auto: false,
                mark,
            };
            service.ports.insert(port.spec.key(), port);
        }
        let mut intent = Intent::default();
        intent.services.insert(shop.clone(), service);
        let row = |state, on: &[u16]| EndpointRow {
            vni: Vni::try_from(4097).unwrap(),
            v4: None,
            v6: None,
            mac: model::Mac([0; 6]),
            service: Some(shop.clone()),
            slot: Some(1),
            state,
            listening: on.iter().map(|port| (Proto::Tcp, *port)).collect(),
            extras: Default::default(),
        };
        let ports = |state, on: &[u16]| served(&intent, &row(state, on)).map(Vec::from_iter);
        assert_eq!(ports(EndpointState::Ready, &[80]), Some(vec!["8090/tcp".to_owned()]));
        assert_eq!(ports(EndpointState::Ready, &[80, 443]).map(|p| p.len()), Some(2));
        assert_eq!(ports(EndpointState::Starting, &[80, 443]), None);
        let describe = |on: &[u16]| {
            let key = model::RowKey::Endpoint("shop.1".parse().unwrap());
            let row = model::Row {
                owner: NodeId(1),
                key: key.clone(),
                version: 1,
                body: model::RowBody::Endpoint(row(EndpointState::Ready, on)),
            };
            let mut facts = Facts::default();
            facts.rows.insert(NodeId(1), BTreeMap::from([(key, row)]).into());
            silence(&intent, &facts, NodeId(1), &"shop.1".parse().unwrap())
        };
        assert_eq!(describe(&[80]).as_deref(), Some("nothing listens on 443/tcp"));
        assert_eq!(describe(&[80, 443]), None);
    }

    #[test]
    fn backends_without_a_listener_drain_while_others_listen() {
        let state = |n: u64, state| {
            let b = Backend {
                vni: Vni::try_from(4097).unwrap(),
                v4: None,
                v6: None,
                mac: model::Mac([0; 6]),
                location: BackendLocation::Local { ifindex: 1 },
                slot: None,
                state,
                weight: 1,
                endpoint_weight: 1,
            };
            (backend(n), b)
        };
        use BackendState::{Active, Draining};
        let after = |states: [BackendState; 3], not_listening: &[u64]| {
            let mut service = mesh::MeshService {
                backends: (1..).zip(states).map(|(n, s)| state(n, s)).collect(),
                ..mesh::MeshService::default()
            };
            drain_not_listening(&mut service, &not_listening.iter().map(|n| backend(*n)).collect());
            service.backends.values().map(|b| b.state).collect::<Vec<_>>()
        };
        assert_eq!(after([Active; 3], &[2]), [Active, Draining, Active]);
        assert_eq!(after([Active; 3], &[1, 2, 3]), [Active; 3], "that is how they are");
        assert_eq!(after([Active, Active, Draining], &[1, 2]), [Active, Active, Draining]);

        let port = MeshPort {
            published: 21100,
            target: 21100,
            proto: Proto::Tcp,
            host: false,
            on: None,
            mark: 1,
        };
        let takers = |states: [BackendState; 2], silent: &[u64]| {
            let mut service = mesh::MeshService {
                backends: (1..).zip(states).map(|(n, s)| state(n, s)).collect(),
                ports: [port.clone()].into(),
                silent: silent.iter().map(|n| (backend(*n), [port.clone()].into())).collect(),
                ..mesh::MeshService::default()
            };
            open_unheard_ports(&mut service);
            Vec::from_iter(service.backends.iter().map(|(id, b)| service.takes(id, b, &port)))
        };
        assert_eq!(takers([Active; 2], &[1]), [false, true]);
        assert_eq!(takers([Active; 2], &[1, 2]), [true, true], "their kernels answer");
        assert_eq!(takers([Active, Draining], &[1]), [true, false]);
    }

    #[test]
    fn a_task_elsewhere_is_asked_where_it_listens_until_it_is_replaced() {
        let mut service = Service {
            generation: 2,
            ..Service::default()
        };
        let port = PublishedPort {
            spec: "80:9090".parse().unwrap(),
            auto: false,
            mark: 1,
        };
        service.spec.publish = vec![port.spec];
        service.ports.insert(port.spec.key(), port);
        let mut before = service.spec.clone();
        before.publish = vec!["80:8080".parse().unwrap()];
        service.previous = Some(Box::new(before));
        let at = |slot, on: &[u16]| {
            let row = EndpointRow {
                vni: Vni::try_from(4097).unwrap(),
                v4: None,
                v6: None,
                mac: model::Mac([0; 6]),
                service: None,
                slot,
                state: EndpointState::Ready,
                listening: on.iter().map(|port| (Proto::Tcp, *port)).collect(),
                extras: Default::default(),
            };
            target_there(&service, &row, &port)
        };
        assert_eq!(at(Some(1), &[8080]), Some(8080), "its slot is the new one's, it is not");
        assert_eq!(at(Some(1), &[9090]), Some(9090));
        assert_eq!(at(Some(1), &[8080, 9090]), Some(9090));
        assert_eq!(at(Some(1), &[]), Some(9090), "nothing is there yet");
        assert_eq!(at(None, &[8080]), Some(9090), "whoever attached it is told where");
    }
}
