use model::{
    Name, PortSpec, Proto,
    intent::{PublishedPort, Service},
};

use super::*;

pub(super) fn intent() -> (Intent, Vni) {
    let vni = Vni::try_from(4096).unwrap();
    let net = model::intent::Network {
        vni,
        subnet: "10.77.0.0/24".parse().unwrap(),
        subnet6: None,
        further_subnets: Vec::new(),
        internal: false,
        mtu: None,
    };
    let mut i = Intent::default();
    i.networks.insert("app".parse().unwrap(), net);
    i.blocks
        .insert(vni, BTreeMap::from([(2, NodeId(1)), (3, NodeId(2)), (15, NodeId(1))]));
    (i, vni)
}

pub(super) fn endpoint(vni: Vni, offset: u32) -> Endpoint {
    Endpoint {
        vni,
        network: "app".parse().unwrap(),
        netns: "/proc/1/ns/net".into(),
        owns_netns: false,
        interface: "eth0".into(),
        offset,
        service: None,
        slot: None,
        primary: None,
        draining: false,
        healthy: None,
        running: None,
        origin: None,
        listening: BTreeSet::new(),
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
        attached: true,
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
    }
}

#[test]
fn addresses_come_from_own_blocks_and_rest_after_use() {
    let dir = std::env::temp_dir().join(format!("netd-endpoints-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let (intent, vni) = intent();
    let me = NodeId(1);
    let mut t = Endpoints::open(&dir).unwrap();
    let mut given = Vec::new();
    while let Ok(o) = t.free_offset(&intent, me, vni) {
        t.put([(format!("e{o}").parse().unwrap(), endpoint(vni, o))].into())
            .unwrap();
        given.push(o);
    }
    // Blocks 2 and 15, less the broadcast address at the end of the /24.
    assert_eq!(given, (32..48).chain(240..255).collect::<Vec<_>>());
    t.remove(&"e40".parse().unwrap()).unwrap();
    assert_eq!(t.free_offset(&intent, me, vni), Err(NoAddress::NeedBlock), "40 rests");
    let again = Endpoints::open(&dir).unwrap();
    assert_eq!(again.all().len(), 30);
    assert_eq!(
        again.free_offset(&intent, me, vni),
        Err(NoAddress::NeedBlock),
        "also after a restart"
    );
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn a_tasks_endpoints_end_together() {
    let dir = std::env::temp_dir().join(format!("netd-endpoints-group-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let (_, vni) = intent();
    let id = |t: &str| t.parse::<EndpointId>().unwrap();
    let mut t = Endpoints::open(&dir).unwrap();
    let part = |o| Endpoint {
        primary: Some(id("web.1")),
        ..endpoint(vni, o)
    };
    let task = [(id("web.1"), endpoint(vni, 32)), (id("web.1.db"), part(33))];
    t.put(task.into()).unwrap();
    t.put([(id("web.10"), endpoint(vni, 34))].into()).unwrap();
    let mut again = Endpoints::open(&dir).unwrap();
    assert_eq!(again.group(&id("web.1")).len(), 2, "also after a restart");
    assert_eq!(again.remove(&id("web.1")).unwrap().len(), 2);
    assert_eq!(again.all().keys().collect::<Vec<_>>(), [&id("web.10")]);
    assert!(again.remove(&id("web.1")).unwrap().is_empty());
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn a_task_is_ready_on_the_ports_that_it_was_made_for() {
    use model::intent::{Pending, Rollout, RolloutState, SlotSet};
    let (mut intent, vni) = intent();
    let ports = |text: &[&str]| {
        text.iter()
            .map(|p| p.parse().unwrap())
            .collect::<Vec<model::PortSpec>>()
    };
    let mut service = Service {
        generation: 2,
        ..Service::default()
    };
    service.spec.publish = ports(&["80:9090", "443"]);
    for spec in &service.spec.publish {
        let port = PublishedPort {
            spec: *spec,
            auto: false,
            mark: 1,
        };
        service.ports.insert(spec.key(), port);
    }
    let mut before = service.spec.clone();
    before.publish = ports(&["80:8080"]);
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
    let web: Name = "web".parse().unwrap();
    intent.services.insert(web.clone(), service);
    let silent = |slot, on: &[u16]| {
        let listening = on.iter().map(|p| (Proto::Tcp, *p)).collect();
        let e = Endpoint {
            service: Some(web.clone()),
            slot,
            listening,
            ..endpoint(vni, 32)
        };
        e.lacks_listener(&intent)
    };
    assert!(
        !silent(Some(1), &[8080]) && silent(Some(1), &[9090, 443]),
        "not reached yet"
    );
    assert!(!silent(Some(2), &[9090, 443]) && silent(Some(2), &[8080, 443]));
    assert!(!silent(None, &[9090, 443]) && silent(None, &[8080]));

    // The rollout has reached the slot, but its task is not replaced yet.
    let dir = std::env::temp_dir().join(format!("netd-endpoints-made-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let mut t = Endpoints::open(&dir).unwrap();
    let id: EndpointId = "web.1".parse().unwrap();
    let task = Endpoint {
        service: Some(web.clone()),
        slot: Some(1),
        listening: BTreeSet::from([(Proto::Tcp, 8080)]),
        ..endpoint(vni, 32)
    };
    t.put([(id.clone(), task)].into()).unwrap();
    let ready = |t: &Endpoints, i: &Intent| t.get(&id).map(|e| !e.lacks_listener(i));
    t.apply_intent(&intent, t.all().clone().keys());
    assert_eq!(ready(&t, &intent), Some(true));
    if let Some(s) = intent.services.get_mut(&web) {
        s.rollout = None;
    }
    t.apply_intent(&intent, t.all().clone().keys());
    assert_eq!(ready(&t, &intent), Some(true), "its endpoint ends with it");
    t.update_volatile(&id, |e| e.origin = None);
    assert_eq!(ready(&t, &intent), Some(false));
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn a_port_waits_for_its_own_listener_and_everything_else_goes_on() {
    let dir = std::env::temp_dir().join(format!("netd-endpoints-ports-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let (mut intent, vni) = intent();
    let shop: Name = "shop".parse().unwrap();
    let publish = |intent: &mut Intent, text: &str| {
        let spec: PortSpec = text.parse().unwrap();
        let port = PublishedPort {
            spec,
            auto: false,
            mark: 1,
        };
        let service = intent.services.or_default(shop.clone());
        service.ports.insert(spec.key(), port);
    };
    intent.services.insert(shop.clone(), Service::default());
    let id: EndpointId = "shop.1".parse().unwrap();
    let task = Endpoint {
        service: Some(shop.clone()),
        slot: Some(1),
        ..endpoint(vni, 32)
    };
    let mut t = Endpoints::open(&dir).unwrap();
    t.put([(id.clone(), task)].into()).unwrap();
    let poll = |t: &mut Endpoints, intent: &Intent, on: &[(Proto, u16)]| {
        t.update_volatile(&id, |e| e.listening = on.iter().copied().collect());
        t.update_served(intent, t.all().clone().keys());
        t.get(&id).unwrap().state(intent)
    };
    use EndpointState::{Ready, Starting};
    use Proto::{Tcp, Udp};
    assert_eq!(poll(&mut t, &intent, &[]), Ready, "nothing is published");
    publish(&mut intent, "8090:80");
    publish(&mut intent, "8443:443");
    publish(&mut intent, "53/udp");
    assert_eq!(poll(&mut t, &intent, &[]), Starting, "it listens nowhere yet");
    assert_eq!(poll(&mut t, &intent, &[(Tcp, 9000)]), Starting, "nobody asks there");
    assert_eq!(poll(&mut t, &intent, &[(Tcp, 80), (Tcp, 9000)]), Ready);
    assert_eq!(poll(&mut t, &intent, &[(Udp, 53)]), Ready);
    // Once it serves, publishing another port does not make it unready, even after netd restarts.
    let ports = std::mem::take(&mut intent.services.get_mut(&shop).unwrap().ports);
    assert_eq!(poll(&mut t, &intent, &[(Tcp, 9000)]), Ready);
    intent.services.get_mut(&shop).unwrap().ports = ports;
    assert_eq!(poll(&mut t, &intent, &[(Tcp, 9000)]), Ready);
    let row = |state| {
        let row = model::EndpointRow {
            vni,
            v4: None,
            v6: None,
            mac: model::Mac([0; 6]),
            service: Some(shop.clone()),
            slot: Some(1),
            state,
            listening: Vec::new(),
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
        Row {
            owner: NodeId(1),
            key: RowKey::Endpoint(id.clone()),
            version: 1,
            body: RowBody::Endpoint(row),
        }
    };
    for (before, after) in [(Ready, Ready), (Starting, Starting)] {
        let (mut again, row) = (Endpoints::open(&dir).unwrap(), row(before));
        again.update_volatile(&id, |e| e.attached = true);
        again.restore_from_rows([(&row.key, &row.clone().into())]);
        assert_eq!(poll(&mut again, &intent, &[(Tcp, 9000)]), after);
    }
    // A restarted process must become ready again.
    t.record_status(&intent, &id, &TaskStatus::of(TaskState::Failed))
        .unwrap();
    t.update_served(&intent, t.all().clone().keys());
    t.record_status(&intent, &id, &TaskStatus::of(TaskState::Running))
        .unwrap();
    assert_eq!(poll(&mut t, &intent, &[(Tcp, 9000)]), Starting);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn a_task_that_is_checked_is_ready_when_it_was_found_healthy_also_after_a_restart() {
    use model::spec::{Health, Probe};
    let dir = std::env::temp_dir().join(format!("netd-endpoints-told-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let (mut intent, vni) = intent();
    let web: Name = "web".parse().unwrap();
    let mut service = model::intent::Service {
        index: 1,
        generation: 1,
        ..model::intent::Service::default()
    };
    intent.services.insert(web.clone(), service.clone());
    let mut t = Endpoints::open(&dir).unwrap();
    let id: EndpointId = "web.1".parse().unwrap();
    let task = Endpoint {
        service: Some(web.clone()),
        slot: Some(1),
        ..endpoint(vni, 32)
    };
    t.put([(id.clone(), task.clone())].into()).unwrap();
    // The task's second endpoint, and an unrelated one.
    t.put([("web.1.db".parse().unwrap(), task)].into()).unwrap();
    t.put([("web.2".parse().unwrap(), endpoint(vni, 33))].into()).unwrap();
    let record_status = |t: &mut Endpoints, i: &Intent, runs, health| {
        let state = if runs { TaskState::Running } else { TaskState::Failed };
        let status = TaskStatus {
            health,
            ..TaskStatus::of(state)
        };
        t.record_status(i, &id, &status).unwrap()
    };
    let states = |t: &Endpoints, i: &Intent| t.all().values().map(|e| e.state(i)).collect::<Vec<_>>();
    use EndpointState::{Ready, Starting};
    assert_eq!(
        states(&t, &intent),
        [Ready, Ready, Ready],
        "nothing is told, nothing is asked for"
    );
    assert!(record_status(&mut t, &intent, false, None));
    assert_eq!(states(&t, &intent), [Starting, Starting, Ready]);
    assert!(record_status(&mut t, &intent, true, None) && !record_status(&mut t, &intent, true, None));
    assert_eq!(states(&t, &intent), [Ready, Ready, Ready]);
    service.spec.health = Some(Health::of(Probe::Tcp { port: 80 }));
    intent.services.insert(web, service);
    assert_eq!(states(&t, &intent), [Starting, Starting, Ready]);
    record_status(&mut t, &intent, true, Some(true));
    assert_eq!(states(&t, &intent), [Ready, Ready, Ready]);
    let mut again = Endpoints::open(&dir).unwrap();
    for id in ["web.1", "web.1.db", "web.2"] {
        again.update_volatile(&id.parse().unwrap(), |e| e.attached = true);
    }
    assert_eq!(states(&again, &intent), [Ready, Ready, Ready], "after a restart");
    record_status(&mut t, &intent, true, Some(false));
    assert_eq!(states(&t, &intent), [Starting, Starting, Ready]);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn a_new_health_check_takes_no_running_task_out_before_it_has_judged_it() {
    use model::{
        intent::{Pending, Rollout, RolloutState, SlotSet},
        spec::{Health, Probe},
    };
    let dir = std::env::temp_dir().join(format!("netd-endpoints-judged-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let (mut intent, vni) = intent();
    let web: Name = "web".parse().unwrap();
    let mut service = Service {
        generation: 1,
        ..Service::default()
    };
    intent.services.insert(web.clone(), service.clone());
    let id: EndpointId = "web.1".parse().unwrap();
    let mut t = Endpoints::open(&dir).unwrap();
    let task = Endpoint {
        service: Some(web.clone()),
        slot: Some(1),
        ..endpoint(vni, 32)
    };
    t.put([(id.clone(), task)].into()).unwrap();
    let state = |t: &Endpoints, i: &Intent| t.get(&id).map(|e| e.state(i));
    let says = |generation, health| TaskStatus {
        generation,
        health,
        ..TaskStatus::of(TaskState::Running)
    };
    t.apply_intent(&intent, t.all().clone().keys());
    t.record_status(&intent, &id, &says(1, None)).unwrap();
    assert_eq!(state(&t, &intent), Some(EndpointState::Ready));

    // The rollout reaches the slot: in a batch, or with all slots at once under a leader of the first release.
    let had = service.spec.clone();
    service.spec.health = Some(Health::of(Probe::Tcp { port: 80 }));
    for generation in [1, 2] {
        service.generation = generation;
        service.rollout = (generation == 2).then(|| Rollout {
            state: RolloutState::Updating,
            pending: vec![Pending {
                spec: Box::new(had.clone()),
                generation: 1,
                slots: SlotSet(vec![(2, 2)]),
            }],
            surge: SlotSet::default(),
            message: String::new(),
        });
        intent.services.insert(web.clone(), service.clone());
        t.apply_intent(&intent, t.all().clone().keys());
        assert_eq!(state(&t, &intent), Some(EndpointState::Ready), "{generation}");
    }
    // The runner has started checking, and netd restarts meanwhile.
    t.record_status(&intent, &id, &says(1, Some(true))).unwrap();
    let mut again = Endpoints::open(&dir).unwrap();
    again.update_volatile(&id, |e| e.attached = true);
    again.apply_intent(&intent, again.all().clone().keys());
    assert_eq!(state(&again, &intent), Some(EndpointState::Ready));
    // It has passed, so the check counts from now on.
    t.record_status(&intent, &id, &says(2, Some(true))).unwrap();
    assert_eq!(state(&t, &intent), Some(EndpointState::Ready));
    t.record_status(&intent, &id, &says(2, Some(false))).unwrap();
    assert_eq!(state(&t, &intent), Some(EndpointState::Starting));
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn a_row_remembers_a_closed_listener_only_for_connections_to_a_redirected_port() {
    let (mut intent, vni) = intent();
    let mut broker = Service::default();
    for text in ["9092:9094", "9092:9094/udp", "80:80"] {
        let port = PublishedPort {
            spec: text.parse().unwrap(),
            auto: false,
            mark: 1,
        };
        broker.ports.insert(port.spec.key(), port);
    }
    intent.services.insert("broker".parse().unwrap(), broker);

    let dir = std::env::temp_dir().join(format!("netd-closed-listeners-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let id: EndpointId = "broker.1".parse().unwrap();
    let task = Endpoint {
        service: Some("broker".parse().unwrap()),
        ..endpoint(vni, 32)
    };
    let mut table = Endpoints::open(&dir).unwrap();
    table.put([(id.clone(), task)].into()).unwrap();
    std::fs::remove_dir_all(&dir).unwrap();

    let open = [
        (Proto::Tcp, 80),
        (Proto::Tcp, 9092),
        (Proto::Tcp, 9094),
        (Proto::Udp, 9092),
    ];
    for (is_draining, listening, expected) in [
        (false, &open[..], &[][..]),
        (false, &[], &[]),
        (true, &[], &[]),
        (true, &open, &[]),
        (true, &[], &[(Proto::Tcp, 9092)]),
        (true, &open, &[]),
    ] {
        table.update_volatile(&id, |task| task.draining = is_draining);
        let ports = kernel::sockdiag::ListeningPorts {
            reachable: listening.iter().copied().collect(),
            ..Default::default()
        };
        table.set_listening(&id, &ports);
        table.apply_intent(&intent, [&id]);

        let task = table.get(&id).unwrap();
        assert_eq!(task.unlisted_ports(&intent, listening), expected);
        assert_eq!(Vec::from_iter(task.closed_listeners.iter().copied()), expected);
    }

    // A listener counts only at the endpoint's own address.
    let (_, network) = intent.network_by_vni(vni).unwrap();
    for (address, is_listed) in [(network.v4(32), true), (std::net::Ipv4Addr::new(192, 0, 2, 1), false)] {
        let ports = kernel::sockdiag::ListeningPorts {
            reachable: open.into(),
            bound_only: [(Proto::Tcp, std::net::SocketAddr::from((address, 9092)))].into(),
            ..Default::default()
        };
        table.set_listening(&id, &ports);

        let task = table.get(&id).unwrap();
        let listed = task.listed_ports(&intent);
        assert_eq!(listed.contains(&(Proto::Tcp, 9092)), is_listed, "{address}");
        assert!(task.unlisted_ports(&intent, &listed).is_empty());
    }
}

#[test]
fn a_stray_socket_in_a_range_is_no_bound_target() {
    use Proto::{Tcp, Udp};

    let (mut intent, vni) = intent();
    let mut phone = Service::default();
    for text in ["5060/udp", "5060"] {
        let port = PublishedPort {
            spec: text.parse().unwrap(),
            auto: false,
            mark: 1,
        };
        phone.ports.insert(port.spec.key(), port);
    }
    phone.spec.port_ranges.push(model::PortRange {
        first: 30_000,
        last: 56_000,
        proto: Udp,
        mode: Default::default(),
        on: Default::default(),
    });
    intent.services.insert("phone".parse().unwrap(), phone);
    let (_, network) = intent.network_by_vni(vni).unwrap();

    for (wildcard, (proto, bound_port), expected) in [
        (None, (Udp, 5060), true),
        (None, (Udp, 55_000), true),
        (None, (Udp, 57_000), false),
        (Some((Udp, 5060)), (Udp, 30_000), true),
        (Some((Udp, 54_000)), (Udp, 55_000), true),
        (Some((Udp, 5060)), (Tcp, 5060), true),
        (Some((Udp, 5060)), (Udp, 55_000), false),
    ] {
        let task = Endpoint {
            service: Some("phone".parse().unwrap()),
            listening: wildcard.into_iter().chain([(proto, bound_port)]).collect(),
            bound_only: [(proto, (network.v4(32), bound_port).into())].into(),
            ..endpoint(vni, 32)
        };
        assert_eq!(
            task.has_bound_target(&intent, network),
            expected,
            "{bound_port}/{proto} beside {wildcard:?}"
        );
    }
}
