mod kept_ports;
mod outline;
mod own_node;
mod steady;

use std::{fmt::Write, net::Ipv4Addr};

use model::spec::{Lb, SourceIp};
use model::{Mac, NodeId, PortSpec, PublishAddress, PublishMode, intent::Vip, row::Datapath};

use super::*;
use crate::ipvs::{SchedFlags, Scheduler};
use crate::{
    desired::{BackendId, BackendState, MeshNode, MeshService as WantedService},
    ipvs::{BY_ADDRESS, MARK_BASE, plan},
};

const APP: u32 = 4096;
const DB: u32 = 4097;

fn vni(n: u32) -> Vni {
    Vni::try_from(n).unwrap()
}

/// Endpoint `n` of `web` on a network and a node; node 1 is this one.
fn backend(n: u8, net: u32, node: u8) -> (BackendId, Backend) {
    let tail = if net == APP { String::new() } else { ".db".to_owned() };
    let id = BackendId {
        node: NodeId(node.into()),
        endpoint: format!("web.{n}{tail}").parse().unwrap(),
    };
    let third = if net == APP { 77 } else { 78 };
    let b = Backend {
        vni: vni(net),
        v4: Some(Ipv4Addr::new(10, third, node, n)),
        v6: (net == APP).then(|| format!("fd00::{node}:{n}").parse().unwrap()),
        mac: Mac([2, 0x6e, third, 0, node, n]),
        location: match node {
            1 => BackendLocation::Local { ifindex: 7 },
            _ => BackendLocation::Remote {
                vtep: IpAddr::from([198, 18, 0, node]),
                datapath: Datapath::Ebpf,
            },
        },
        slot: Some(n.into()),
        state: BackendState::Active,
        weight: 1,
        endpoint_weight: 1,
        is_suspected: false,
    };
    (id, b)
}

fn port(text: &str, mark: u32) -> MeshPort {
    let spec: PortSpec = text.parse().unwrap();
    MeshPort {
        published: spec.published,
        target: spec.target,
        proto: spec.proto,
        host: spec.mode == PublishMode::Host,
        on: match spec.on {
            PublishAddress::Address(a) => Some([a].into()),
            _ => None,
        },
        mark,
    }
}

fn service(ports: &[(&str, u32)], backends: impl IntoIterator<Item = (BackendId, Backend)>) -> WantedService {
    let app = Vip {
        v4: Ipv4Addr::new(10, 77, 0, 2),
        v6: Some("fd00::2".parse().unwrap()),
    };
    WantedService {
        vips: [(vni(APP), app)].into(),
        vip_marks: [(vni(APP), 2)].into(),
        ports: ports.iter().map(|(p, mark)| port(p, *mark)).collect(),
        backends: backends.into_iter().collect(),
        ..WantedService::default()
    }
}

fn on_db(mut s: WantedService) -> WantedService {
    let db = Vip {
        v4: Ipv4Addr::new(10, 78, 0, 9),
        v6: None,
    };
    s.vips.insert(vni(DB), db);
    s.vip_marks.insert(vni(DB), 9);
    s
}

fn wanted(services: impl IntoIterator<Item = WantedService>) -> DesiredMesh {
    DesiredMesh {
        node: MeshNode {
            id: NodeId(1),
            vtep: IpAddr::from([198, 18, 0, 1]),
            datapath: Datapath::Ipvs,
        },
        local: ["127.0.0.1", "198.18.0.1", "2001:db8::1", "::1", "fe80::1"]
            .iter()
            .map(|a| a.parse().unwrap())
            .collect(),
        local_prefixes: BTreeSet::new(),
        early: true,
        services: (7..).zip(services).collect(),
    }
}

/// All of it as lines; IPVS as `ipvsadm -Ln` shows it.
fn render_lowered(lowered: &Lowered) -> String {
    let mut out = String::new();
    let mark = |m: &Mark| format!("+{:x}", m - MARK_BASE);
    for (vni, sandbox) in &lowered.networks {
        writeln!(out, "network {vni}").unwrap();
        for (key, s) in &sandbox.table.services {
            let flags = match (s.flags.port, s.flags.fallback) {
                (true, true) => " port,fallback",
                (false, true) => " fallback",
                _ => "",
            };
            let head = format!("{} {:?} {:?}{flags}", mark(&key.mark), key.family, s.scheduler).to_lowercase();
            writeln!(out, "  fwm {head}").unwrap();
            for (at, d) in &s.dests {
                writeln!(out, "    {at} {}", d.weight).unwrap();
            }
        }
        for (vip, marks) in &sandbox.vips {
            for ((proto, port), m) in &marks.ports {
                writeln!(out, "  vip {vip} {port}/{proto} -> {}", mark(m)).unwrap();
            }
            if let Some(m) = &marks.other {
                writeln!(out, "  vip {vip} -> {}", mark(m)).unwrap();
            }
        }
        for ((address, proto, port), m) in &sandbox.near {
            writeln!(out, "  node {address} {port}/{proto} -> {}", mark(m)).unwrap();
        }
    }
    for (key, entry) in &lowered.published {
        let on = key.on.iter().flatten().map(|a| format!(" on {a}"));
        let to = [entry.v4.map(IpAddr::V4), entry.v6.map(IpAddr::V6)]
            .into_iter()
            .flatten();
        let to = to.map(|a| format!(" {}", std::net::SocketAddr::new(a, entry.port)));
        let (on, to): (String, String) = (on.collect(), to.collect());
        writeln!(out, "published {}/{}{on} ->{to}", key.port, key.proto).unwrap();
    }
    for p in &lowered.problems {
        writeln!(out, "problem {}", p.to_problem(|_| model::problem::Subject::Other)).unwrap();
    }
    out
}

/// Compares with `text`, ignoring the test's own indentation.
fn assert_lowered_eq(lowered: &Lowered, text: &str) {
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    let cut = lines
        .iter()
        .map(|line| line.len() - line.trim_start().len())
        .min()
        .unwrap_or(0);
    let want: String = lines.iter().map(|line| format!("{}\n", &line[cut..])).collect();
    assert_eq!(render_lowered(lowered), want);
}

#[test]
fn a_service_with_backends_here_and_there() {
    let mut leaves = backend(3, APP, 3);
    leaves.1.state = BackendState::Draining;
    let mut strong = backend(2, APP, 2);
    strong.1.weight = 3;
    strong.1.endpoint_weight = 2;
    let lowered = lower(&wanted([service(
        &[("80:8080", 1), ("53/udp", 4)],
        [backend(1, APP, 1), strong, leaves],
    )]));
    assert_lowered_eq(
        &lowered,
        "
        network 4096
          fwm +1 v4 mh port,fallback
            10.77.1.1:8080 1
            10.77.2.2:8080 6
            10.77.3.3:8080 0
          fwm +1 v6 mh port,fallback
            [fd00::1:1]:8080 1
            [fd00::2:2]:8080 6
            [fd00::3:3]:8080 0
          fwm +4 v4 mh port,fallback
            10.77.1.1:53 1
            10.77.2.2:53 6
            10.77.3.3:53 0
          fwm +4 v6 mh port,fallback
            [fd00::1:1]:53 1
            [fd00::2:2]:53 6
            [fd00::3:3]:53 0
          fwm +800002 v4 mh port,fallback
            10.77.1.1:0 1
            10.77.2.2:0 6
            10.77.3.3:0 0
          fwm +800002 v6 mh port,fallback
            [fd00::1:1]:0 1
            [fd00::2:2]:0 6
            [fd00::3:3]:0 0
          vip 10.77.0.2 80/tcp -> +1
          vip 10.77.0.2 53/udp -> +4
          vip 10.77.0.2 -> +800002
          vip fd00::2 80/tcp -> +1
          vip fd00::2 53/udp -> +4
          vip fd00::2 -> +800002
          node 198.18.0.1 80/tcp -> +1
          node 198.18.0.1 53/udp -> +4
          node 2001:db8::1 80/tcp -> +1
          node 2001:db8::1 53/udp -> +4
        published 80/tcp -> 10.77.0.2:80 [fd00::2]:80
        published 53/udp -> 10.77.0.2:53 [fd00::2]:53
        ",
    );
}

#[test]
fn a_service_without_backends_refuses_on_ipv4_and_leaves_ipv6_to_the_host() {
    let lowered = lower(&wanted([service(&[("80", 1)], [])]));
    assert_lowered_eq(
        &lowered,
        "
        network 4096
          fwm +1 v4 mh port,fallback
          fwm +1 v6 mh port,fallback
          fwm +800002 v4 mh port,fallback
          fwm +800002 v6 mh port,fallback
          vip 10.77.0.2 80/tcp -> +1
          vip 10.77.0.2 -> +800002
          vip fd00::2 80/tcp -> +1
          vip fd00::2 -> +800002
          node 198.18.0.1 80/tcp -> +1
        published 80/tcp -> 10.77.0.2:80
        ",
    );
}

#[test]
fn a_service_on_two_networks_is_balanced_on_each_and_entered_by_the_fuller() {
    let two = on_db(service(
        &[("80", 1)],
        [
            backend(1, APP, 1),
            backend(1, DB, 1),
            backend(2, APP, 2),
            backend(2, DB, 2),
        ],
    ));
    let lowered = lower(&wanted([two.clone()]));
    assert_eq!(lowered.problems, []);
    let to = |lowered: &Lowered| {
        let entry = lowered.published.values().next().unwrap();
        (entry.v4.unwrap().to_string(), entry.v6.map(|a| a.to_string()))
    };
    let app = ("10.77.0.2".to_owned(), Some("fd00::2".to_owned()));
    assert_eq!(to(&lowered), app, "of two equals the first");
    for (net, first) in [(APP, "10.77.1.1:80"), (DB, "10.78.1.1:80")] {
        let sandbox = &lowered.networks[&vni(net)];
        let key = ServiceKey::by_mark(MARK_BASE + 1, Family::V4);
        let dests: Vec<String> = sandbox.table.services[&key]
            .dests
            .keys()
            .map(|d| d.to_string())
            .collect();
        assert_eq!((dests.len(), dests[0].as_str()), (2, first));
        let near = ("198.18.0.1".parse().unwrap(), Proto::Tcp, 80);
        assert_eq!(sandbox.near.get(&near), Some(&(MARK_BASE + 1)), "its tasks stay in it");
    }
    // The tasks leave the first network.
    let mut moved = two;
    moved
        .backends
        .retain(|_, b| b.vni == vni(DB) || b.location == BackendLocation::Local { ifindex: 7 });
    let lowered = lower(&wanted([moved]));
    assert_eq!(to(&lowered), ("10.78.0.9".to_owned(), app.1), "IPv6 where it is");
}

#[test]
fn a_published_port_leads_to_the_network_from_which_tasks_reply() {
    for (port, order, expected) in [
        ("53/udp", [APP, DB], "10.77.0.2"),
        ("53/udp", [DB, APP], "10.78.0.9"),
        ("53/udp,mode=host", [APP, DB], "10.77.1.1"),
        ("53/udp,mode=host", [DB, APP], "10.78.1.1"),
    ] {
        let mut two = on_db(service(&[(port, 1)], [backend(1, APP, 1), backend(1, DB, 1)]));
        two.reply_networks = order.map(vni).into();

        let lowered = lower(&wanted([two]));
        let target = lowered.published.values().next().unwrap();
        assert_eq!(target.v4.unwrap().to_string(), expected, "{port} {order:?}");
        assert!(target.v6.is_some(), "IPv6 uses the only network that has it");
    }
}

#[test]
fn ports_of_mode_host_lead_to_a_task_of_this_node() {
    let mut s = service(
        &[("80:8080,mode=host", 1)],
        [backend(1, APP, 1), backend(2, APP, 2), backend(1, DB, 1)],
    );
    // Without a virtual address: dnsrr.
    (s.vips, s.vip_marks) = Default::default();
    assert_lowered_eq(
        &lower(&wanted([s.clone()])),
        "
        network 4096
          fwm +1 v4 mh port,fallback
            10.77.1.1:8080 1
          fwm +1 v6 mh port,fallback
            [fd00::1:1]:8080 1
          node 198.18.0.1 80/tcp -> +1
          node 2001:db8::1 80/tcp -> +1
        network 4097
          fwm +1 v4 mh port,fallback
            10.78.1.1:8080 1
          node 198.18.0.1 80/tcp -> +1
        published 80/tcp -> 10.77.1.1:8080 [fd00::1:1]:8080
        ",
    );
    let mut elsewhere = s.clone();
    elsewhere.backends.retain(|id, _| id.node != NodeId(1));
    assert_eq!(
        lower(&wanted([elsewhere.clone()])),
        Lowered::default(),
        "the port is the host's"
    );
    // Two services with one port of mode host, on different nodes.
    let lowered = lower(&wanted([elsewhere, s]));
    assert_eq!((lowered.published.len(), lowered.problems.len()), (1, 0));
}

#[test]
fn ports_of_one_address_answer_there_alone() {
    let s = service(&[("198.18.0.1:80:81", 5), ("127.0.0.1:80:81", 6)], [backend(1, APP, 2)]);
    let lowered = lower(&wanted([s]));
    let published = lowered.published.keys().flat_map(|k| k.on.iter().flatten());
    let published: Vec<String> = published.map(|a| a.to_string()).collect();
    assert_eq!(published, ["127.0.0.1", "198.18.0.1"]);
    let sandbox = &lowered.networks[&vni(APP)];
    let marks: BTreeSet<&Mark> = sandbox.vips.values().flat_map(|v| v.ports.values()).collect();
    assert_eq!(
        marks,
        [&(MARK_BASE + 6)].into(),
        "one port, one target, one of the marks"
    );
    assert_eq!(sandbox.near.values().collect::<Vec<_>>(), [&(MARK_BASE + 6)]);
}

#[test]
fn every_kind_of_balancing() {
    for (lb, scheduler, port, fallback) in [
        (Lb::Maglev, Scheduler::Mh, true, true),
        (Lb::Sh, Scheduler::Sh, false, true),
        (Lb::Rr, Scheduler::Rr, false, false),
        (Lb::Wrr, Scheduler::Wrr, false, false),
        (Lb::Lc, Scheduler::Lc, false, false),
        (Lb::Wlc, Scheduler::Wlc, false, false),
    ] {
        let mut s = service(&[("80", 1)], [backend(1, APP, 1)]);
        s.traffic.lb = lb;
        let lowered = lower(&wanted([s]));
        for s in lowered.networks[&vni(APP)].table.services.values() {
            assert_eq!(
                (s.scheduler, s.flags),
                (scheduler, SchedFlags { port, fallback }),
                "{lb}"
            );
            assert_eq!(s.timeout, 0);
        }
    }
}

#[test]
fn allow_list_and_masquerade_apply_to_each_published_port() {
    let mut some = service(&[("80", 1), ("81,mode=host", 2)], [backend(1, APP, 1)]);
    some.traffic.allow_from = ["192.0.2.0/24".parse().unwrap()].into();
    some.traffic.source_ip = SourceIp::Masquerade;
    let all = WantedService {
        vips: [].into(),
        ..service(&[("82,mode=host", 3)], [backend(2, APP, 1)])
    };
    let lowered = lower(&wanted([some.clone(), all]));
    let settings: Vec<_> = lowered
        .published
        .iter()
        .map(|(k, d)| (k.port, &d.allow, d.masquerade))
        .collect();
    let only = Allow::Only(some.traffic.allow_from);
    assert_eq!(
        settings,
        [(80, &only, true), (81, &only, true), (82, &Allow::All, false)]
    );
}

#[test]
fn the_longest_timeouts_of_a_networks_services_count_there() {
    let with_timeouts = |tcp_s, udp_s| {
        let mut s = service(&[], []);
        (s.traffic.timeouts.tcp_s, s.traffic.timeouts.udp_s) = (tcp_s, udp_s);
        s
    };
    let kept = |services: Vec<WantedService>, net| {
        let t = lower(&wanted(services)).networks[&vni(net)].table.timeouts;
        (t.tcp, t.tcp_fin, t.udp)
    };
    assert_eq!(kept(vec![with_timeouts(None, None)], APP), (7440, 120, 300));
    assert_eq!(
        kept(
            vec![with_timeouts(Some(60), Some(30)), with_timeouts(Some(90), Some(20))],
            APP
        ),
        (90, 120, 30)
    );
    let both = vec![on_db(with_timeouts(Some(60), None)), with_timeouts(Some(8000), Some(9))];
    assert_eq!(kept(both.clone(), DB), (60, 120, 300), "of that network alone");
    assert_eq!(kept(both, APP), (8000, 120, 300), "who says nothing keeps the usual");
    // One without a VIP, by its backends.
    let host = WantedService {
        vips: [].into(),
        ..service(&[("80,mode=host", 1)], [backend(1, APP, 1)])
    };
    let mut long = host.clone();
    long.traffic.timeouts.tcp_s = Some(9000);
    assert_eq!(kept(vec![long, host], APP).0, 9000);
}

#[test]
fn skipped_backends_and_ports_are_reported() {
    let mut bare = backend(1, APP, 2);
    (bare.1.v4, bare.1.v6) = (None, None);
    let mut absent = backend(2, APP, 1);
    absent.1.location = BackendLocation::Local { ifindex: 0 };
    let one = service(&[("80", VIP_MARKS)], [bare, absent, backend(3, APP, 2)]);
    let mut far = service(&[("81", 2)], [backend(4, APP, 2)]);
    far.vip_marks = [(vni(APP), VIP_MARKS)].into();
    let again = WantedService {
        vips: [(
            vni(DB),
            Vip {
                v4: Ipv4Addr::new(10, 78, 0, 3),
                v6: None,
            },
        )]
        .into(),
        ..service(&[("81", 3)], [])
    };
    let lowered = lower(&wanted([one, far, again]));
    let count = |f: fn(&MeshProblem) -> bool| lowered.problems.iter().filter(|p| f(p)).count();
    assert_eq!(count(|p| matches!(p, MeshProblem::Unreachable(..))), 2);
    assert_eq!(
        count(|p| matches!(p, MeshProblem::NoMark(..))),
        2,
        "{:?}",
        lowered.problems
    );
    assert_eq!(count(|p| matches!(p, MeshProblem::Taken(9, _, 8))), 1);
    assert!(
        lowered
            .problems
            .iter()
            .all(|p| !p.to_problem(|_| model::problem::Subject::Other).remedies.is_empty())
    );
    let marks: Vec<Mark> = lowered.networks[&vni(APP)]
        .table
        .services
        .keys()
        .map(|k| k.mark)
        .collect();
    assert!(marks.iter().all(|m| (MARK_BASE..MARK_BASE + (1 << 24)).contains(m)));
}

#[test]
fn without_a_match_for_sctp_all_else_is_as_it_was() {
    let with = |ports: &[(&str, u32)]| wanted([service(ports, [backend(1, APP, 1), backend(2, APP, 2)])]);
    let mut desired = with(&[("80", 1), ("3868/sctp", 3), ("53/udp", 4), ("3869/sctp,mode=host", 5)]);
    assert!(lower(&desired).published.keys().any(|k| k.proto == Proto::Sctp));
    let left_out = desired.remove_sctp_ports();
    assert_eq!(left_out, [3868, 3869].map(|port| MeshProblem::NoSctpMatch(7, port)));
    assert!(
        left_out
            .iter()
            .all(|p| !p.to_problem(|_| model::problem::Subject::Other).remedies.is_empty())
    );
    assert_eq!(lower(&desired), lower(&with(&[("80", 1), ("53/udp", 4)])));
    assert_eq!(desired.remove_sctp_ports(), []);
}

#[test]
fn a_backend_that_leaves_is_one_step_a_mark_and_family() {
    let before = wanted([service(&[("80", 1)], [backend(1, APP, 1), backend(2, APP, 2)])]);
    let mut after = before.clone();
    let (id, _) = backend(2, APP, 2);
    after.services.get_mut(&7).unwrap().backends.get_mut(&id).unwrap().state = BackendState::Draining;
    let table = |desired: &DesiredMesh| lower(desired).networks[&vni(APP)].table.clone();
    assert_eq!(plan(&table(&before), &table(&before)), []);
    let steps = plan(&table(&before), &table(&after));
    assert_eq!(steps.len(), 4, "{steps:?}");
    let zero =
        |s: &crate::ipvs::IpvsStep| matches!(s, crate::ipvs::IpvsStep::SetDest { value, .. } if value.weight == 0);
    assert!(steps.iter().all(zero));
    // The backend returns just as quickly, and nothing else changes.
    let steps = plan(&table(&after), &table(&before));
    assert_eq!(steps.len(), 4, "{steps:?}");
    let full =
        |s: &crate::ipvs::IpvsStep| matches!(s, crate::ipvs::IpvsStep::SetDest { value, .. } if value.weight == 1);
    assert!(steps.iter().all(full));
}

#[test]
fn backends_that_a_change_has_not_reached_are_sent_to_their_own_ports() {
    let mut s = service(
        &[("80:8081", 1)],
        [backend(1, APP, 1), backend(2, APP, 2), backend(3, APP, 3)],
    );
    let at = port("80:8081", 1);
    s.others = [(backend(1, APP, 1).0, [(at.clone(), 8080)].into())].into();
    s.silent = [(backend(3, APP, 3).0, [at].into())].into();
    let lowered = lower(&wanted([s]));
    let key = ServiceKey::by_mark(MARK_BASE + 1, Family::V4);
    let table = &lowered.networks[&vni(APP)].table;
    let dests = |key: &ServiceKey| {
        let all = table.services[key].dests.iter();
        all.map(|(d, v)| format!("{d} {}", v.weight)).collect::<Vec<_>>()
    };
    // One that nothing listens on keeps its flows.
    assert_eq!(
        dests(&key),
        ["10.77.1.1:8080 1", "10.77.2.2:8081 1", "10.77.3.3:8081 0"]
    );
    let vip = table
        .services
        .keys()
        .find(|k| k.family == Family::V4 && **k != key)
        .unwrap();
    assert!(dests(vip).iter().all(|d| d.ends_with(" 1")), "other ports of the VIP");
}

/// How the plan for one changed service compares with the plan for all services.
#[derive(Debug, PartialEq)]
struct ChangeOfOneService {
    only_backends_differ: bool,
    plans_match: bool,
    step_count: usize,
}

/// One backend changes, in both families of a VIP and of a published port.
const ONE_BACKEND_CHANGED: ChangeOfOneService = ChangeOfOneService {
    only_backends_differ: true,
    plans_match: true,
    step_count: 4,
};

#[test]
fn a_service_alone_changes_as_it_does_among_all() {
    let other = service(&[("443", 3)], [backend(9, APP, 4)]);
    let mut before = wanted([service(&[("80", 1)], [backend(1, APP, 1), backend(2, APP, 2)]), other]);
    let vip = Vip {
        v4: Ipv4Addr::new(10, 77, 0, 3),
        v6: Some("fd00::3".parse().unwrap()),
    };
    let other = before.services.get_mut(&8).unwrap();
    (other.vips, other.vip_marks) = ([(vni(APP), vip)].into(), [(vni(APP), 3)].into());
    let alone = |desired: &DesiredMesh| {
        let mut desired = desired.clone();
        desired.services.retain(|index, _| *index == 7);
        lower(&desired)
    };
    let table = |lowered: &Lowered| {
        lowered
            .networks
            .get(&vni(APP))
            .map(|s| s.table.clone())
            .unwrap_or_default()
    };
    let change = |change: &dyn Fn(&mut WantedService)| {
        let mut after = before.clone();
        change(after.services.get_mut(&7).unwrap());
        let old = alone(&before);
        let new = alone(&after);
        let all = plan(&table(&lower(&before)), &table(&lower(&after)));
        ChangeOfOneService {
            only_backends_differ: old.differs_in_backends_alone(&new),
            plans_match: plan(&table(&old), &table(&new)) == all,
            step_count: all.len(),
        }
    };
    let backend_id = |n: u8| backend(n, APP, n).0;
    let drains = |s: &mut WantedService| s.backends.get_mut(&backend_id(2)).unwrap().state = BackendState::Draining;
    assert_eq!(change(&drains), ONE_BACKEND_CHANGED);
    assert_eq!(
        change(&|s| s.backends.retain(|id, _| *id != backend_id(2))),
        ONE_BACKEND_CHANGED
    );
    assert_eq!(
        change(&|s| s.backends.extend([backend(3, APP, 3)])),
        ONE_BACKEND_CHANGED
    );
    // A new target port, on the backends that the update has reached.
    let elsewhere = |s: &mut WantedService| {
        s.ports = [port("80:8080", 1)].into();
        s.others = [(backend_id(1), [(port("80:8080", 1), 80)].into())].into();
    };
    assert_eq!(change(&elsewhere), ONE_BACKEND_CHANGED);
    // Changes that affect rules or cause conflicts.
    assert!(!change(&|s| s.ports = [port("81", 1)].into()).only_backends_differ);
    assert!(!change(&|s| s.vips.clear()).only_backends_differ);
    let nowhere = |s: &mut WantedService| {
        s.backends.get_mut(&backend_id(1)).unwrap().location = BackendLocation::Local { ifindex: 0 }
    };
    assert!(!change(&nowhere).only_backends_differ);
}

fn target(address: &str, port: u16) -> Target {
    Target {
        address: address.parse().unwrap(),
        proto: Proto::Tcp,
        port,
    }
}

#[test]
fn members_may_bring_clients_to_the_published_targets_of_local_tasks() {
    let mut web = service(&[("80:8080", 1)], [backend(1, APP, 1), backend(2, APP, 2)]);
    let before = lower(&wanted([web.clone()]));
    let idle_s = before.networks[&vni(APP)].table.timeouts.tcp;
    let at = |port| BTreeMap::from(["10.77.1.1", "fd00::1:1"].map(|address| (target(address, port), idle_s)));
    assert_eq!(before.targets, at(8080));
    // A task that an update has not reached keeps its port.
    web.others
        .insert(backend(1, APP, 1).0, [(port("80:8080", 1), 81)].into());
    let after = lower(&wanted([web.clone()]));
    assert_eq!(after.targets, at(81));
    assert!(before.differs_in_backends_alone(&after));
    assert!(!before.has_same_targets(&after));
    web.ports = [MeshPort {
        host: true,
        ..port("80", 1)
    }]
    .into();
    assert_eq!(lower(&wanted([web])).targets, BTreeMap::new());
}

#[test]
fn a_sticky_port_with_another_target_is_persistent_by_address() {
    let sandbox = |web: &WantedService| lower(&wanted([web.clone()])).networks.remove(&vni(APP)).unwrap();
    let mark_at = |s: &Sandbox, to| s.port_marks().find(|(at, _)| *at == to).unwrap().1;
    let mut web = service(&[("80:8080", 1), ("443", 2)], [backend(1, APP, 1), backend(2, APP, 2)]);
    web.traffic.lb = Lb::Rr;
    web.traffic.sticky = Some(model::spec::Sticky { timeout_s: 60 });
    let sticky = sandbox(&web);
    for address in ["10.77.0.2", "fd00::2", "198.18.0.1"] {
        let service = &sticky.table.services[&ServiceKey::by_address(target(address, 80))];
        assert_eq!((service.scheduler, service.timeout), (Scheduler::Rr, 60));
        assert!(service.dests.keys().map(|dest| dest.port).eq([8080, 8080]));
        assert_eq!(mark_at(&sticky, target(address, 80)), BY_ADDRESS);
        assert_eq!(mark_at(&sticky, target(address, 443)), MARK_BASE + 2);
    }

    // Without the option, the services by address keep their connections and follow the backends.
    let vip = target("10.77.0.2", 80);
    web.traffic.sticky = None;
    web.backends.pop_last();
    assert_eq!(mark_at(&sandbox(&web), vip), MARK_BASE + 1);
    let kept = sandbox(&web).table_after(&sticky.table);
    assert_eq!(kept.services[&ServiceKey::by_address(vip)].dests.len(), 1);
    assert_eq!(sandbox(&web).table_after(&kept), kept);
    web.ports.clear();
    assert!(
        sandbox(&web)
            .table_after(&kept)
            .services
            .keys()
            .all(|key| key.destination.is_none())
    );
}

#[test]
fn targets_in_host_mode_are_tracked_but_closed_to_other_nodes() {
    let rtp = |host| crate::MeshRange {
        first: 10_000,
        last: 20_000,
        proto: Proto::Udp,
        host,
        on: None,
    };

    // Each row: ports, a range, the single targets that other nodes may use, and the entries of `target_ranges`.
    for (ports, range, open, expected) in [
        (
            &[("25:2525,mode=host", 1)][..],
            None,
            &[][..],
            &["2525-2525/tcp ThisNode"][..],
        ),
        (&[("53/udp,mode=host", 1)], None, &[], &["53-53/udp ThisNode"]),
        (
            &[("25,mode=host", 1), ("26:25", 2)],
            None,
            &[25],
            &["25-25/tcp ThisNode"],
        ),
        (&[("25", 1)], None, &[25], &[]),
        (&[], Some(rtp(true)), &[], &["10000-20000/udp ThisNode"]),
        (&[], Some(rtp(false)), &[], &["10000-20000/udp All"]),
    ] {
        let (id, local) = backend(1, APP, 1);
        let mut mail = service(ports, [(id, local), backend(2, APP, 2)]);
        mail.ranges.extend(range);
        let lowered = lower(&wanted([mail]));

        for address in local.addresses() {
            let targets = lowered.targets.keys().filter(|target| target.address == address);
            assert_eq!(Vec::from_iter(targets.map(|target| target.port)), open, "{ports:?}");

            let ranges = lowered.target_ranges.keys().filter(|range| range.address == address);
            let ranges =
                ranges.map(|range| format!("{}-{}/{} {:?}", range.first, range.last, range.proto, range.clients));
            assert_eq!(Vec::from_iter(ranges), expected, "{ports:?}");
        }
        assert_eq!(
            lowered.target_ranges.len(),
            2 * expected.len(),
            "only the local task counts"
        );
    }
}

#[test]
fn an_ipv4_vip_gets_its_udp_service_when_it_may_need_one_and_keeps_it() {
    let mesh_with = |has_udp_listener| {
        wanted([WantedService {
            udp_marks: [(vni(APP), 9)].into(),
            has_udp_listener,
            ..service(&[], [backend(1, APP, 2)])
        }])
    };
    let families_with_udp_service = |lowered: &Lowered| {
        let keys = lowered.networks[&vni(APP)].udp_services();
        assert!(
            keys.iter()
                .all(|key| lowered.networks[&vni(APP)].table.services.contains_key(key))
        );
        Vec::from_iter(keys.iter().map(|key| key.family))
    };

    let silent = lower(&mesh_with(false));
    assert_eq!(families_with_udp_service(&silent), [Family::V6]);
    let listening = lower(&mesh_with(true));
    assert_eq!(families_with_udp_service(&listening), Family::ALL);
    let with_local_task = lower(&wanted([WantedService {
        udp_marks: [(vni(APP), 9)].into(),
        ..service(&[], [backend(1, APP, 1), backend(2, APP, 2)])
    }]));
    assert_eq!(families_with_udp_service(&with_local_task), Family::ALL);
    let (id, task) = backend(1, APP, 2);
    let with_manual_endpoint = lower(&wanted([WantedService {
        udp_marks: [(vni(APP), 9)].into(),
        ..service(&[], [(id, Backend { slot: None, ..task })])
    }]));
    assert_eq!(families_with_udp_service(&with_manual_endpoint), Family::ALL);

    for before in [silent, listening, with_local_task] {
        let installed = InstalledTables::from([(vni(APP), &before.networks[&vni(APP)].table)]);
        let after = lower_after(&mesh_with(false), &installed);
        assert_eq!(families_with_udp_service(&after), families_with_udp_service(&before));
    }
}
