use std::{collections::BTreeMap, net::Ipv4Addr};

use cluster::testing::ChangingView;
use model::{
    EndpointRow, EndpointState, NodeId, NodeRow, Row, RowBody, RowKey, Vni,
    api::NodeHealth,
    intent::{Network, Service, Vip},
    row::Datapath,
};
use netd_agent::endpoints::node_mac;
use proptest::{collection::vec, prelude::*};

use super::*;
use crate::desired::balancing;

fn vni() -> Vni {
    Vni::try_from(4097).unwrap()
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn row(owner: u64, key: RowKey, body: RowBody) -> (RowKey, Shared<Row>) {
    let row = Row {
        owner: NodeId(owner),
        key: key.clone(),
        version: 1,
        body,
    };
    (key, row.into())
}

fn node(n: u64) -> (RowKey, Shared<Row>) {
    let at = Ipv4Addr::new(198, 18, 0, u8::try_from(n).unwrap());
    let body = NodeRow {
        hostname: format!("n{n}"),
        datapath_addr: at.into(),
        datapath_port: 4789,
        gossip: (at, 7946).into(),
        mac: node_mac(NodeId(n)),
        datapath: Datapath::Ipvs,
        version: String::new(),
        other_addresses: Vec::new(),
    };
    row(n, RowKey::Node, RowBody::Node(body))
}

fn endpoint(id: &str, of: &str, state: EndpointState) -> (RowKey, Shared<Row>) {
    let body = EndpointRow {
        vni: vni(),
        v4: Some(Ipv4Addr::new(10, 77, 16, 1)),
        v6: None,
        mac: node_mac(NodeId(9)),
        service: Some(name(of)),
        slot: None,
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
    row(2, RowKey::Endpoint(id.parse().unwrap()), RowBody::Endpoint(body))
}

/// Two services; a backend of each on node 2.
fn view() -> ViewInputs {
    let (mut intent, _) = netd_gossip::testing::members(&["198.18.0.1", "198.18.0.2"]);
    let network = Network {
        vni: vni(),
        subnet: "10.77.0.0/16".parse().unwrap(),
        subnet6: None,
        further_subnets: Vec::new(),
        internal: false,
        mtu: None,
    };
    intent.networks.insert(name("app"), network);
    for (index, service) in [(1, "api"), (2, "web")] {
        let service_of = Service {
            index,
            ..Service::default()
        };
        intent.services.insert(name(service), service_of);
    }
    let backends = [
        endpoint("api.1", "api", EndpointState::Ready),
        endpoint("web.1", "web", EndpointState::Ready),
    ];
    let rows = [
        (NodeId(1), BTreeMap::from([node(1)])),
        (NodeId(2), BTreeMap::from([node(2)])),
    ];
    let mut rows = BTreeMap::from(rows);
    rows.get_mut(&NodeId(2)).unwrap().extend(backends);
    ViewInputs {
        intent: Arc::new(intent),
        facts: Arc::new(Facts {
            rows: rows.into_iter().map(|(n, rows)| (n, rows.into())).collect(),
            health: [(NodeId(2), NodeHealth::Ready)].into_iter().collect(),
            seq: 1,
            ..Facts::default()
        }),
        host: Shared::new(HostFacts {
            me: NodeId(1),
            datapath: Datapath::Ipvs,
            vtep: [198, 18, 0, 1].into(),
            vxlan_port: 4789,
            underlay_mtu: 1500,
            uplinks: BTreeSet::new(),
            ingress_devices: Default::default(),
            reply_tables: Default::default(),
            local_routes: Default::default(),
            direct_tunnel: false,
            unused_networks: Default::default(),
            released: Default::default(),
            forwarding_in_iptables: Default::default(),
            closed_to_ipv6: Default::default(),
            egress: Default::default(),
            floating: Default::default(),
            protection: Default::default(),
            addresses: BTreeSet::new(),
            devices: BTreeMap::new(),
            ifindex: Default::default(),
        }),
        endpoints: model::Map::default(),
    }
}

fn changed(facts: impl FnOnce(&mut Facts)) -> Option<Vec<String>> {
    let before = view();
    let mut now = before.clone();
    facts(Arc::make_mut(&mut now.facts));
    let after = MeshFollower::new(before).follow(&now)?.after;
    let services = now
        .intent
        .services
        .iter()
        .filter(|(_, s)| after.services.contains_key(&s.index));
    Some(services.map(|(name, _)| name.to_string()).collect())
}

fn local_endpoint() -> Endpoint {
    Endpoint {
        vni: vni(),
        network: name("app"),
        netns: "/run/netns/w".into(),
        owns_netns: false,
        interface: "eth0".into(),
        offset: 9,
        service: Some(name("web")),
        slot: None,
        primary: None,
        extras: Default::default(),
        runner: None,
        process: None,
        docker: false,
        dns: Vec::new(),
        ended: false,
        draining: false,
        cancelled_drains: 0,
        drained_as_last: false,
        attachment: None,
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
    }
}

/// Adds, changes or removes one of this node's endpoints. They have the ids that [`ChangingView`] gives to rows.
fn change_local_endpoint(view: &mut ViewInputs, index: u8, bits: u8) {
    let id: EndpointId = format!("e{}", index % 3).parse().unwrap();
    let endpoint = Endpoint {
        vni: Vni::try_from(4096).unwrap(),
        offset: index.into(),
        service: Some(name(if bits & 1 == 0 { "web" } else { "api" })),
        listening: (bits & 2 != 0)
            .then_some((model::Proto::Tcp, 8080))
            .into_iter()
            .collect(),
        ..local_endpoint()
    };
    match bits >> 5 {
        0 => drop(view.endpoints.remove(&id)),
        1 => drop(view.host.ifindex.remove(&id)),
        2 | 3 => drop(view.host.ifindex.insert(id, u32::from(bits & 4) + 2)),
        _ => drop(view.endpoints.insert(id, endpoint)),
    }
}

proptest! {
    #[test]
    fn the_changes_lead_from_one_whole_mesh_to_the_next(history in vec(vec(any::<[u8; 4]>(), 1..4), 1..30)) {
        let mut local = view();
        let at = |local: &ViewInputs, c: &ChangingView| local.with(&c.intent.clone().into(), &c.facts.clone().into());
        let mesh = |v: &ViewInputs| balancing::desired_mesh(&v.intent, &v.facts, &v.host, &v.endpoints);
        let overlay = |v: &ViewInputs| crate::desired::desired_overlay(&v.intent, &v.facts, &v.host, &v.endpoints);
        let mut cluster = ChangingView::default();
        let mut follower = MeshFollower::new(at(&local, &cluster));
        for changes in history {
            for change in changes {
                match change {
                    [..64, _, index, bits] => change_local_endpoint(&mut local, index, bits),
                    _ => cluster.change(change),
                }
            }
            let (before, now) = (follower.view().clone(), at(&local, &cluster));
            let keeps_overlay = now.has_same_overlay(&before) && now.endpoints == before.endpoints;
            prop_assert!(!keeps_overlay || overlay(&now) == overlay(&before));
            let Some(change) = follower.follow(&now) else {
                follower = MeshFollower::new(now);
                continue;
            };
            let mut patched = mesh(&before);
            for (index, service) in change.before.services {
                prop_assert_eq!(patched.services.remove(&index), Some(service));
            }
            patched.services.extend(change.after.services);
            prop_assert_eq!(&patched, &mesh(&now));
            prop_assert_eq!(patched, follower.whole());
        }
    }
}

/// An eBPF node's view of two networks, the second with IPv6. `holders` names the service that has each address, if any.
/// A service that is named twice for a network keeps the later address.
fn view_with_vips(holders: &[Option<u8>]) -> ViewInputs {
    let mut view = view();
    view.host.datapath = Datapath::Ebpf;
    let intent = Arc::make_mut(&mut view.intent);
    let dual = Network {
        vni: Vni::try_from(4098).unwrap(),
        subnet: "10.78.0.0/16".parse().unwrap(),
        subnet6: Some("fd00:78::/64".parse().unwrap()),
        ..intent.networks[&name("app")].clone()
    };
    intent.networks.insert(name("dual"), dual);

    for (offset, holder) in (1..).zip(holders) {
        let Some(number) = holder else { continue };
        let network_name = name(if offset % 2 == 0 { "app" } else { "dual" });
        let network = &intent.networks[&network_name];
        let vip = Vip {
            v4: network.v4(offset),
            v6: network.v6(offset),
        };
        let service = intent.services.or_default(name(&format!("s{number}")));
        service.vips.insert(network_name, vip);
    }
    view
}

proptest! {
    #[test]
    fn changed_vips_give_the_same_overlay_as_all_vips(
        before in vec(proptest::option::of(0..6_u8), 0..8),
        now in vec(proptest::option::of(0..6_u8), 0..8),
    ) {
        let overlay = |view: &ViewInputs| {
            crate::desired::desired_overlay(&view.intent, &view.facts, &view.host, &view.endpoints)
        };
        let before = view_with_vips(&before);
        let now = view_with_vips(&now);

        let mut followed = overlay(&before);
        ChangedVips::between(&before.intent, &now.intent).apply_to(&mut followed);
        prop_assert_eq!(followed, overlay(&now));
    }
}

fn set(facts: &mut Facts, (key, row): (RowKey, Shared<Row>)) {
    facts.rows.get_mut(&NodeId(2)).unwrap().insert(key, row);
}

#[test]
fn a_row_is_about_its_service_alone() {
    assert_eq!(changed(|_| ()), Some(vec![]));
    assert_eq!(changed(|f| f.seq += 1), Some(vec![]));
    let drains = endpoint("web.1", "web", EndpointState::Draining);
    assert_eq!(changed(|f| set(f, drains)), Some(vec!["web".to_owned()]));
    let comes = endpoint("web.0", "web", EndpointState::Ready);
    assert_eq!(changed(|f| set(f, comes)), Some(vec!["web".to_owned()]));
    let other = endpoint("web.1", "api", EndpointState::Ready);
    assert_eq!(
        changed(|f| set(f, other)),
        Some(vec!["api".to_owned(), "web".to_owned()])
    );
    let goes = |f: &mut Facts| {
        let rows = f.rows.get_mut(&NodeId(2)).unwrap();
        rows.remove(&RowKey::Endpoint("api.1".parse().unwrap()));
    };
    assert_eq!(changed(goes), Some(vec!["api".to_owned()]));
}

#[test]
fn another_node_is_about_the_services_of_its_endpoints() {
    let both = Some(vec!["api".to_owned(), "web".to_owned()]);
    assert_eq!(
        changed(|f| _ = f.health.insert(NodeId(3), NodeHealth::Down)),
        Some(vec![])
    );
    let dies = |f: &mut Facts| {
        f.health.insert(NodeId(2), NodeHealth::Down);
    };
    assert_eq!(changed(dies), both);
    assert_eq!(changed(|f| drop(f.rows.remove(&NodeId(1)))), None);
    let moved = node(3).1.body.clone();
    let moves = |f: &mut Facts| {
        let rows = f.rows.get_mut(&NodeId(2)).unwrap();
        rows.get_mut(&RowKey::Node).unwrap().body = moved;
    };
    assert_eq!(changed(moves), both);
}

#[test]
fn an_intent_change_affects_its_service_or_all() {
    let before = view();
    let mut now = before.clone();
    let intent = Arc::make_mut(&mut now.intent);
    intent.services.get_mut(&name("api")).unwrap().index = 7;
    intent.services.insert(name("new"), Service::default());
    intent.services.remove(&name("web"));
    let changed_names = now.redefined_services(&before);
    assert_eq!(changed_names, [name("api"), name("new"), name("web")].into());
    assert!(!now.has_same_overlay(&before), "VIPs have routes");

    let mut now = before.clone();
    Arc::make_mut(&mut now.intent).networks.clear();
    assert!(MeshFollower::new(view()).follow(&now).is_none());

    let mut now = before.clone();
    now.host.addresses.insert(Ipv4Addr::LOCALHOST.into());
    assert!(MeshFollower::new(view()).follow(&now).is_none());
    assert!(!now.has_same_overlay(&before));
}

#[test]
fn the_health_of_an_own_endpoint_changes_its_service_and_no_object() {
    let mut before = view();
    let id: EndpointId = "w".parse().unwrap();
    before.endpoints.insert(id.clone(), local_endpoint());
    let with = |change: fn(&mut Endpoint)| {
        let mut now = before.clone();
        change(now.endpoints.get_mut(&id).unwrap());
        now
    };
    let overlay = |v: &ViewInputs| crate::desired::desired_overlay(&v.intent, &v.facts, &v.host, &v.endpoints);
    let now =
        with(|e| (e.extras.healthy, e.healthy, e.running, e.draining) = (Some(false), Some(true), Some(true), true));
    let held = crate::held_overlay::HeldOverlay::new(overlay(&before), Default::default(), Default::default());
    let changed = |now: &ViewInputs| {
        let changed = held.changed_endpoints(&before, now, None);
        assert_eq!(changed, held.changed_endpoints(&before, now, Some(&overlay(now))));
        changed.len()
    };
    assert_eq!(changed(&now), 0);
    assert_eq!(changed(&with(|e| e.offset += 1)), 1);
    assert_eq!(changed(&with(|e| e.netns.push("other"))), 1);
    assert_eq!(changed(&view()), 1);
}

#[test]
fn an_unused_network_has_backends_only_for_published_ports() {
    let backends = |mesh: mesh::DesiredMesh| Vec::from_iter(mesh.services.values().map(|s| s.backends.len()));
    let (mut used, example) = (view(), ChangingView::default().intent);
    Arc::make_mut(&mut used.intent).nodes = example.nodes.clone();
    let mut unused = used.clone();
    unused.host.unused_networks.insert(vni());
    let mut follower = MeshFollower::new(unused.clone());
    assert_eq!(backends(follower.whole()), [0, 0]);

    let web = Arc::make_mut(&mut unused.intent)
        .services
        .get_mut(&name("web"))
        .unwrap();
    web.ports = example.services[&name("web")].ports.clone();
    follower.follow(&unused).unwrap();
    assert_eq!(backends(follower.whole()), [0, 1]);

    assert!(follower.follow(&used).is_none());
    assert_eq!(backends(MeshFollower::new(used).whole()), [1, 1]);
}

#[test]
fn udp_ports_follow_the_default_route_to_the_network_of_a_gateway() {
    // `app` has the VNI 4097, and the others count on from there.
    let networks = [("back", 4098, false), ("closed", 4099, true)];
    let mut before = view();
    let intent = Arc::make_mut(&mut before.intent);
    for (network, vni, internal) in networks {
        let copy = Network {
            vni: Vni::try_from(vni).unwrap(),
            internal,
            ..intent.networks[&name("app")].clone()
        };
        intent.networks.insert(name(network), copy);
    }

    let web = intent.services.get_mut(&name("web")).unwrap();
    web.spec.networks = ["closed", "app", "back"].map(name).into();
    web.spec.egress = Some("api".parse().unwrap());
    let port = model::intent::PublishedPort {
        spec: "53/udp".parse().unwrap(),
        auto: false,
        mark: 1,
    };
    web.ports.insert(port.spec.key(), port);

    // Each row changes only the gateway.
    let mut follower = MeshFollower::new(before.clone());
    for (is_gateway, gateway_networks, expected) in [
        (true, &["back"][..], [4098, 4097, 4099]),
        (true, &["closed"], [4099, 4097, 4098]),
        (true, &["closed", "back"], [4098, 4099, 4097]),
        (true, &["back", "app"], [4097, 4098, 4099]),
        (false, &["back"], [4097, 4098, 4099]),
    ] {
        let mut now = before.clone();
        let gateway = Arc::make_mut(&mut now.intent).services.get_mut(&name("api")).unwrap();
        gateway.spec.gateway = is_gateway;
        gateway.spec.networks = gateway_networks.iter().copied().map(name).collect();

        let change = follower.follow(&now).unwrap();
        let order = change.after.services[&2].reply_networks.iter().map(|vni| vni.get());
        assert_eq!(Vec::from_iter(order), expected, "{gateway_networks:?}");
    }

    // The task has bound its address on `app`, although its gateway is on `back`.
    let gateway = Arc::make_mut(&mut before.intent)
        .services
        .get_mut(&name("api"))
        .unwrap();
    gateway.spec.gateway = true;
    gateway.spec.networks = vec![name("back")];

    // A stopped netd has not moved its task's default route, and its rows name no gateway.
    for (health, expected) in [
        (NodeHealth::Ready, 4098),
        (NodeHealth::DaemonDown, 4097),
        (NodeHealth::Ready, 4098),
    ] {
        let mut now = before.clone();
        Arc::make_mut(&mut now.facts).health.insert(NodeId(2), health);

        let change = follower.follow(&now).unwrap();
        assert_eq!(
            change.after.services[&2].reply_networks[0].get(),
            expected,
            "{health:?}"
        );
    }

    let (key, mut task) = endpoint("web.1", "web", EndpointState::Ready);
    let RowBody::Endpoint(body) = &mut task.body else {
        panic!()
    };
    body.has_bound_target = true;
    set(Arc::make_mut(&mut before.facts), (key, task));

    let change = follower.follow(&before).unwrap();
    assert_eq!(change.after.services[&2].reply_networks[0], vni());
    let alone = before.mesh_of([name("web")].into());
    assert_eq!(alone.services[&2].reply_networks[0], vni());
}

#[test]
fn an_unready_task_of_another_node_stays_a_backend_if_it_has_served() {
    for (has_served, expected) in [(false, &[][..]), (true, &[mesh::BackendState::Draining])] {
        let (key, mut task) = endpoint("web.1", "web", EndpointState::Starting);
        let RowBody::Endpoint(body) = &mut task.body else {
            panic!()
        };
        body.has_served = has_served;
        let mut inputs = view();
        set(Arc::make_mut(&mut inputs.facts), (key, task));

        let web = &inputs.mesh_of([name("web")].into()).services[&2];
        let states = Vec::from_iter(web.backends.values().map(|backend| backend.state));
        assert_eq!(states, expected);
    }
}

#[test]
fn the_mesh_and_policy_agree_on_the_ports_that_a_vip_keeps() {
    use model::Proto::Tcp;

    // Each row: the published port, the task's listeners, those that it has closed, and whether it keeps 9092.
    for (published, listening, closed, is_kept) in [
        ("9092:9094", &[9092, 9094][..], &[][..], true),
        ("9092:9094", &[9094], &[], false),
        ("9092:9094", &[], &[9092], true),
        ("9092:9092", &[9092], &[], false),
        ("9092:9094/udp", &[9092], &[], false),
        ("9092:9094,mode=host", &[9092, 9094], &[], false),
        // A full list may lack higher ports, but proves no listener there.
        ("9092:94", &Vec::from_iter(31..=94), &[], false),
    ] {
        let mut now = view();
        let port = model::intent::PublishedPort {
            spec: published.parse().unwrap(),
            auto: false,
            mark: 1,
        };
        let web = Arc::make_mut(&mut now.intent).services.get_mut(&name("web")).unwrap();
        web.ports.insert(port.spec.key(), port);

        let (key, mut task) = endpoint("web.1", "web", EndpointState::Ready);
        let RowBody::Endpoint(body) = &mut task.body else {
            panic!()
        };
        body.listening = listening.iter().map(|port| (Tcp, *port)).collect();
        body.unlisted_ports = closed.iter().map(|port| (Tcp, *port)).collect();
        set(Arc::make_mut(&mut now.facts), (key, task));

        Arc::make_mut(&mut now.intent).fields.cluster.format = Some(model::format::CURRENT);
        let mesh = balancing::desired_mesh(&now.intent, &now.facts, &now.host, &now.endpoints);
        let of_mesh = mesh.services[&2]
            .kept_ports
            .values()
            .flatten()
            .map(|(_, number)| *number);
        let of_policy = cluster::view::kept_ports::all(&now.intent, &now.facts);
        let expected = Vec::from_iter(is_kept.then_some(9092));
        assert_eq!(Vec::from_iter(of_mesh), expected, "{published} {listening:?}");
        assert_eq!(Vec::from_iter(of_policy.iter().map(|port| port.number)), expected);
    }
}
