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
        ipv4_only: false,
        listeners_by_family: Default::default(),
        closed_listeners: Default::default(),
        bound_only: Default::default(),
        awaits_ack: false,
        served: false,
        was_ready: false,
        loopback: Default::default(),
        names: Default::default(),
        follows_swarm: false,
        has_own_default_route: false,
        impairment: Default::default(),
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
        drained_as_last: false,
        attachment: None,
    };
    let own = model::Map::from_iter([(id.clone(), endpoint)]);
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
        unused_networks: Default::default(),
        released: Default::default(),
        forwarding_in_iptables: Default::default(),
        closed_to_ipv6: Default::default(),
        egress: Default::default(),
        floating: Default::default(),
        protection: Default::default(),
        addresses: Default::default(),
        devices: Default::default(),
        ifindex: Default::default(),
    };
    let wanted = desired_mesh(&intent, &Facts::default(), &host, &own);
    assert!(wanted.services[&7].backends.is_empty(), "no interface yet");
    host.ifindex.insert(id, 5);
    let wanted = desired_mesh(&intent, &Facts::default(), &host, &own);
    let states: Vec<BackendState> = wanted.services[&7].backends.values().map(|b| b.state).collect();
    assert_eq!(states, [BackendState::Starting], "known, but takes no new flows");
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
        unused_networks: Default::default(),
        released: Default::default(),
        forwarding_in_iptables: Default::default(),
        closed_to_ipv6: Default::default(),
        egress: Default::default(),
        floating: Default::default(),
        protection: Default::default(),
        addresses: Default::default(),
        devices: Default::default(),
        ifindex: Default::default(),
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
    use cluster::view::describe_silent_ports;
    use cluster::view::served_ports;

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
        ipv4_only: false,
        ipv4_ports: Default::default(),
        awaits_ack: false,
        probe_key: None,
        namespace_fault: None,
        unlisted_ports: Vec::new(),
        has_bound_target: false,
        is_beside_gateway: false,
        has_served: false,
        extras: Default::default(),
    };
    let ports = |state, on: &[u16]| served_ports(&intent, &row(state, on)).map(Vec::from_iter);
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
        facts.rows.insert(NodeId(1), BTreeMap::from([(key, row.into())]).into());
        describe_silent_ports(&intent, &facts, NodeId(1), &"shop.1".parse().unwrap())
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
            is_suspected: false,
        };
        (backend(n), b)
    };
    use BackendState::{Active, Draining, Starting};
    let after = |states: [BackendState; 3], not_listening: &[u64]| {
        let mut service = mesh::MeshService {
            backends: (1..).zip(states).map(|(n, s)| state(n, s)).collect(),
            ..mesh::MeshService::default()
        };
        drain_not_listening(&mut service, &not_listening.iter().map(|n| backend(*n)).collect());
        service.backends.values().map(|b| b.state).collect::<Vec<_>>()
    };
    assert_eq!(after([Active; 3], &[2]), [Active, Draining, Active]);
    assert_eq!(after([Active, Starting, Active], &[2]), [Active, Starting, Active]);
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
        open_ports_without_listener(&mut service);
        Vec::from_iter(
            service
                .backends
                .iter()
                .map(|(id, b)| service.takes_new_flows(id, b, &port)),
        )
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
            ipv4_only: false,
            ipv4_ports: Default::default(),
            awaits_ack: false,
            probe_key: None,
            namespace_fault: None,
            unlisted_ports: Vec::new(),
            has_bound_target: false,
            is_beside_gateway: false,
            has_served: false,
            extras: Default::default(),
        };
        remote_target_port(&service, &row, &port)
    };
    assert_eq!(at(Some(1), &[8080]), Some(8080), "its slot is the new one's, it is not");
    assert_eq!(at(Some(1), &[9090]), Some(9090));
    assert_eq!(at(Some(1), &[8080, 9090]), Some(9090));
    assert_eq!(at(Some(1), &[]), Some(9090), "nothing is there yet");
    assert_eq!(at(None, &[8080]), Some(9090), "whoever attached it is told where");
}

#[test]
fn an_unwatched_backend_keeps_its_udp_flows() {
    let row = serde_json::json!({
        "vni": 4096, "v4": null, "v6": null, "mac": model::Mac([2; 6]), "service": "game", "slot": 1,
        "state": "ready", "listening": [["udp", 27015]],
    });
    let (node, id) = (NodeId(2), &"game.1".parse::<EndpointId>().unwrap());
    let row = &serde_json::from_value(row).unwrap();
    let mut facts = Facts::default();
    assert!(!keeps_udp_flows(&facts, EndpointFact { node, id, row }), "it is active");
    facts.verdicts.entry(node).or_default().unwatched.insert(id.clone());
    assert!(keeps_udp_flows(&facts, EndpointFact { node, id, row }));
}
