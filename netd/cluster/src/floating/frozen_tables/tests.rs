use model::{
    EndpointRow, Proto, Row, RowBody, RowKey,
    api::NodeHealth,
    encryption::{EncryptionPhase, Registration, WireguardKey},
};

use super::*;
use crate::testing::ChangingView;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 0, 81));
const HOLDER: NodeId = NodeId(1);

type Change = fn(&mut ChangingView);

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// Gives `node` a task of `service`, or removes it for `None`.
fn set_task(view: &mut ChangingView, service: &str, node: u8, state: Option<EndpointState>) {
    let key = RowKey::Endpoint(format!("{service}.{node}").parse().unwrap());
    let owner = NodeId(node.into());
    let rows = view.facts.rows.or_default(owner);
    let Some(state) = state else {
        rows.remove(&key);
        return;
    };

    let body = RowBody::Endpoint(EndpointRow {
        vni: 4096.try_into().unwrap(),
        v4: Some([10, 77, node, service.len() as u8].into()),
        v6: None,
        mac: Mac([2, 0, 0, 0, node, service.len() as u8]),
        service: Some(name(service)),
        slot: Some(node.into()),
        state,
        listening: vec![(Proto::Tcp, 8080)],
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
    });
    let row = Row {
        owner,
        key: key.clone(),
        version: 1,
        body,
    };
    rows.insert(key, row.into());
}

fn start(view: &mut ChangingView, service: &str, node: u8) {
    set_task(view, service, node, Some(EndpointState::Ready));
}

fn replace(view: &mut ChangingView, service: &str) {
    set_task(view, service, 2, None);
    start(view, service, 3);
}

fn web(view: &mut ChangingView) -> &mut Service {
    view.intent.services.get_mut(&name("web")).unwrap()
}

fn set_phase(view: &mut ChangingView, phase: EncryptionPhase) {
    view.intent.fields.cluster.encryption_phase = phase;
}

fn rekey(view: &mut ChangingView, node: u64) {
    view.intent.fields.nodes.or_default(NodeId(node)).wireguard = Some(Registration {
        public_key: WireguardKey([7; 32]),
        generation: 1,
        underlay_mtu: 1500,
    });
}

/// Makes `web` a proxy with a port of mode host and a task on the holder.
fn make_proxy(view: &mut ChangingView) {
    for port in web(view).ports.values_mut() {
        port.spec.mode = PublishMode::Host;
    }
    start(view, "web", 1);
}

/// `web` publishes port 80, and `db` nothing. Both have a task on node 2.
fn cluster() -> ChangingView {
    let mut view = ChangingView::default();
    let mut db = web(&mut view).clone();
    db.ports.clear();
    view.intent.services.insert(name("db"), db);
    start(&mut view, "web", 2);
    start(&mut view, "db", 2);
    view
}

fn view_of(view: &ChangingView) -> View<'_> {
    View {
        intent: &view.intent,
        facts: &view.facts,
    }
}

#[test]
fn a_stopped_holder_is_outdated_by_the_changes_that_cost_connections() {
    use EncryptionPhase::{On, Receive, Send};
    use EndpointState::{Draining, Starting};
    let backends = |service| Some(Outdated::Backends(name(service)));
    let ports = || Some(Outdated::Ports(name("web")));
    let tunnel = || Some(Outdated::Tunnel(name("web")));
    let nothing: Change = |_| {};

    #[rustfmt::skip]
    let table: [(&str, Change, Change, Option<Outdated>); 21] = [
        // (case, before the stop, after the stop, result)
        ("no change", nothing, nothing, None),
        ("a further task", nothing, |v| start(v, "web", 3), None),
        ("a replaced task", nothing, |v| replace(v, "web"), backends("web")),
        ("no task is left anywhere", nothing, |v| set_task(v, "web", 2, None), None),
        ("the first task", |v| set_task(v, "web", 2, Some(Starting)), |v| start(v, "web", 2), backends("web")),
        ("a drain around the stop", |v| { start(v, "web", 3); set_task(v, "web", 2, Some(Draining)) }, nothing, backends("web")),
        ("a dead node", |v| start(v, "web", 3), |v| _ = v.facts.health.insert(NodeId(2), NodeHealth::Down), backends("web")),
        ("a service without a port", nothing, |v| replace(v, "db"), None),
        ("a new port", |v| web(v).ports.clear(), |v| *web(v) = web(&mut cluster()).clone(), ports()),
        ("a removed port", nothing, |v| web(v).ports.clear(), ports()),
        ("a new allow list", nothing, |v| _ = web(v).spec.allow_from.insert("192.0.2.0/24".parse().unwrap()), ports()),
        ("a port of another address", |v| web(v).ports.values_mut().for_each(|p| p.spec.on = PublishAddress::Address([198, 18, 0, 9].into())), |v| replace(v, "web"), None),
        ("a proxy's upstream", make_proxy, |v| replace(v, "db"), backends("db")),
        ("a proxy's task elsewhere", make_proxy, |v| replace(v, "web"), None),
        ("the proxy's own task", make_proxy, |v| _ = v.facts.verdicts.entry(HOLDER).or_default().ended.insert("web.1".parse().unwrap()), backends("web")),
        ("one phase of encryption", |v| set_phase(v, On), |v| set_phase(v, Send), None),
        ("two phases", |v| set_phase(v, On), |v| set_phase(v, Receive), tunnel()),
        ("a new key of the task's node", |v| set_phase(v, On), |v| rekey(v, 2), tunnel()),
        ("a new key of another node", |v| set_phase(v, On), |v| rekey(v, 3), None),
        ("a new key without encryption", nothing, |v| rekey(v, 2), None),
        ("a silent WireGuard", nothing, |v| _ = v.facts.unreached.insert(HOLDER), tunnel()),
    ];
    for (case, before_stop, after_stop, expected) in table {
        let mut frozen = cluster();
        before_stop(&mut frozen);
        let mut current = frozen.clone();
        after_stop(&mut current);

        let found = compare(ADDRESS, HOLDER, view_of(&frozen), view_of(&current));
        assert_eq!(found, expected, "{case}");
    }
}

#[test]
fn only_ports_that_must_answer_a_standby_are_probed() {
    #[rustfmt::skip]
    let table: [(&str, Change, &[u16]); 6] = [
        ("a balanced port", |_| {}, &[80]),
        ("no ready task", |v| set_task(v, "web", 2, Some(EndpointState::Starting)), &[]),
        ("mode host", make_proxy, &[]),
        ("an allow list", |v| _ = web(v).spec.allow_from.insert("192.0.2.0/24".parse().unwrap()), &[]),
        ("UDP", |v| web(v).ports.values_mut().for_each(|p| p.spec.proto = Proto::Udp), &[]),
        ("MySQL", |v| web(v).ports.values_mut().for_each(|p| p.spec.target = 3306), &[]),
    ];
    for (case, change, expected) in table {
        let mut view = cluster();
        change(&mut view);
        let ports = Vec::from_iter(ports_to_probe(ADDRESS, view_of(&view)));
        assert_eq!(ports, expected, "{case}");
    }
}
