use model::{Proto, Vni, api::HopKind::*, spec::Traffic};

use super::*;
use crate::{
    packet::{Kind, Outer, Packet},
    plan::{Candidate, TargetService},
    source::Source as Client,
    step::{Entry, Forwarding, Listener, Place},
    way_out::{Leg, LegEnd},
};

fn of<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn entry<T>(value: T) -> Entry<T> {
    Entry {
        value,
        table: "table".to_owned(),
    }
}

/// Node, task, device and direction of each sighting of a SYN from t1 to web.1. The answer passes them in reverse.
const WAY: [(&str, &str, &str, bool); 5] = [
    ("@1", "t1", "eth0", true),
    ("@1", "", "wire", true),
    ("@2", "", "wire", false),
    ("@2", "", "nx0", false),
    ("@2", "web.1", "eth0", false),
];

fn plan() -> Plan {
    Plan {
        is_proxy_port: false,
        nat64: crate::plan::Nat64::NotNeeded,
        source: Client::Task(of("@1"), of("t1")),
        internal: false,
        detour: None,
        legs: Vec::new(),
        entry_gateway: None,
        kept_for: None,
        collision: None,
        entry: Some(of("@1")),
        network: Some((of("app"), vec![of("10.0.0.0/16")])),
        service: Some(TargetService {
            name: of("web"),
            traffic: Traffic::default(),
            subnets: vec![of("10.0.0.0/16")],
            prefer: Vec::new(),
            problem: None,
        }),
        candidates: vec![Candidate {
            node: of("@2"),
            id: of("web.1"),
            vni: Vni::try_from(4097).unwrap(),
            address: of("10.0.2.1:80"),
            exclusion: None,
        }],
        nodes: [(of("@1"), "n1".to_owned()), (of("@2"), "n2".to_owned())].into(),
        vnis: [].into(),
    }
}

/// Sound tables, and a probe that vanishes after `count` sightings.
fn ends_after(count: usize) -> Observations {
    let (from, backend, task) = (of("10.0.1.1:40000"), of("10.0.2.1"), Place::Task(of("web.1")));
    let near = Report {
        tapped: vec![Place::Task(of("t1"))],
        backend: Some(entry(backend)),
        ways: [(backend, entry(Forwarding::Tunnel(of("198.18.0.2"))))].into(),
        ..Report::default()
    };
    let far = Report {
        tapped: vec![task.clone()],
        ways: [(
            backend,
            entry(Forwarding::Device {
                name: "nv1".to_owned(),
                up: true,
            }),
        )]
        .into(),
        listeners: vec![Listener {
            place: task,
            address: of("::"),
            text: "nginx".to_owned(),
        }],
        ..Report::default()
    };
    let mut seen = Observations {
        plan: plan(),
        probe: Probe {
            proto: Proto::Tcp,
            from,
            to: of("10.0.0.1:80"),
            tag: 1,
        },
        response: Response::Silence,
        reports: [(of("@1"), Ok(near)), (of("@2"), Ok(far))].into(),
        owners: BTreeMap::new(),
    };
    for (i, &(node, task, device, outgoing)) in WAY.iter().chain(WAY.iter().rev()).take(count).enumerate() {
        let (back, report) = (i >= WAY.len(), report(&mut seen, node));
        let outer = (device == "wire").then(|| Outer {
            from: of("198.18.0.1"),
            to: of("198.18.0.2:4789"),
            vni: 4097,
        });
        let (list, kind) = if back {
            (&mut report.replies, Kind::SynAck)
        } else {
            (&mut report.requests, Kind::Syn)
        };
        list.push(Sighting {
            place: task.parse().map_or(Place::Host, Place::Task),
            device: device.to_owned(),
            outgoing: outgoing != back,
            packet: Packet {
                outer,
                from,
                to: (backend, 80).into(),
                kind,
                tag: 1,
            },
        });
    }
    seen
}

fn report<'a>(seen: &'a mut Observations, node: &str) -> &'a mut Report {
    seen.reports.get_mut(&of(node)).unwrap().as_mut().unwrap()
}

fn last(seen: &Observations) -> (HopKind, String) {
    let hop = explain(seen).0.pop().unwrap();
    (
        hop.kind,
        format!("{} {}", hop.node, hop.reason.as_deref().unwrap_or("-")),
    )
}

#[test]
fn the_last_sighting_tells_the_hop_unless_an_answer_came() {
    let ends = [
        (Source, "n1 not_sent"),
        (Tunnel, "n1 not_sent"),
        (Tunnel, "n2 lost"),
        (Tunnel, "n2 tunnel_closed"),
        (Device, "n2 dropped"),
        (Socket, "n2 no_answer"),
        (Reply, "n2 reply_lost"),
        (Tunnel, "n2 tunnel_closed"),
        (Tunnel, "n1 lost"),
        (Tunnel, "n1 tunnel_closed"),
        (Reply, "n1 reply_lost"),
    ];
    for (count, (kind, text)) in ends.into_iter().enumerate() {
        let mut seen = ends_after(count);
        assert_eq!(last(&seen), (kind, text.to_owned()), "{count}");
        seen.response = Response::Answer(None);
        assert_eq!(last(&seen), (Reply, "n1 -".to_owned()), "{count}");
    }
}

#[test]
fn tables_and_other_nodes_tell_the_cause() {
    let case = |count, kind, text: &str, change: fn(&mut Observations)| {
        let mut seen = ends_after(count);
        change(&mut seen);
        assert_eq!(last(&seen), (kind, text.to_owned()));
    };
    case(1, Vip, "n1 not_programmed", |s| report(s, "@1").backend = None);
    case(1, Tunnel, "n1 not_programmed", |s| report(s, "@1").ways.clear());
    case(2, Tunnel, "n2 node_silent", |s| {
        s.reports.extend([(of("@2"), Err("n2 is down".to_owned()))])
    });
    case(2, Tunnel, "n2 duplicate_address", |s| {
        s.owners = [(of("198.18.0.2"), vec![of("n2"), of("n3")])].into()
    });
    case(3, Device, "n2 not_programmed", |s| report(s, "@2").ways.clear());
    case(3, Device, "n2 device_down", |s| {
        report(s, "@2").ways = [(
            of("10.0.2.1"),
            entry(Forwarding::Device {
                name: of("nv1"),
                up: false,
            }),
        )]
        .into();
    });
    case(5, Socket, "n2 no_listener", |s| {
        report(s, "@2").listeners[0].address = of("127.0.0.1")
    });
    case(5, Socket, "n2 refused", |s| s.response = Response::Refused);
}

#[test]
fn a_probe_that_vanishes_despite_sound_tables_has_no_known_cause() {
    for count in 0..=2 * WAY.len() {
        let hop = explain(&ends_after(count)).0.pop().unwrap();
        assert!(hop.detail.contains("the cause is unknown"), "{}", hop.detail);
    }
}

#[test]
fn missing_evidence_is_no_cause() {
    for (count, kind) in [(3, Device), (5, Socket)] {
        let mut seen = ends_after(count);
        let far = report(&mut seen, "@2");
        far.ways.clear();
        far.listeners.clear();
        far.tables_unread = true;
        assert_eq!(last(&seen), (kind, "n2 unknown".to_owned()));
    }

    let mut seen = ends_after(0);
    report(&mut seen, "@1").tapped.clear();
    assert_eq!(explain(&seen).0[0].state, HopState::Unknown);
}

/// A probe of t1 that should leave n2 from 192.0.2.80, and vanishes after `count` sightings.
fn leaves_by_holder(count: usize) -> Observations {
    let mut seen = ends_after(count.min(4));
    seen.plan = Plan {
        entry: None,
        network: None,
        service: None,
        candidates: Vec::new(),
        legs: vec![Leg {
            from: of("@1"),
            source: seen.probe.from.ip(),
            choice: crate::hop::passed(Forward, "n1", "t leaves from 192.0.2.80"),
            address: Some(of("192.0.2.80")),
            end: LegEnd::Holder(of("@2")),
        }],
        ..plan()
    };
    if count > 4 {
        add_departure(&mut seen, "@2", "192.0.2.80:40000");
    }
    seen
}

fn add_departure(seen: &mut Observations, node: &str, source: &str) {
    let packet = Packet {
        outer: None,
        from: of(source),
        to: seen.probe.to,
        kind: Kind::Syn,
        tag: 1,
    };
    report(seen, node).requests.push(Sighting {
        place: Place::Host,
        device: "eth0".to_owned(),
        outgoing: true,
        packet,
    });
}

#[test]
fn the_last_sighting_on_a_way_out_tells_the_hop() {
    for (count, kind, text) in [
        (1, Tunnel, "n1 not_sent"),
        (2, Tunnel, "n2 lost"),
        (4, Forward, "n2 not_forwarded"),
        (5, Reply, " no_answer"),
    ] {
        let mut seen = leaves_by_holder(count);
        assert_eq!(last(&seen), (kind, text.to_owned()), "{count}");
        seen.response = Response::Answer(None);
        assert_eq!(last(&seen), (Reply, "n1 -".to_owned()), "{count}");
    }
}

#[test]
fn another_source_than_the_egress_address_fails_even_with_an_answer() {
    for (count, node, text) in [(1, "@1", "n1 wrong_way_out"), (4, "@2", "n2 wrong_way_out")] {
        let mut seen = leaves_by_holder(count);
        seen.response = Response::Answer(None);
        add_departure(&mut seen, node, "198.18.0.1:40000");
        assert_eq!(last(&seen), (Forward, text.to_owned()));
    }
}

#[test]
fn a_closed_way_is_the_cause_only_if_the_probe_did_not_leave() {
    let mut seen = leaves_by_holder(1);
    seen.response = Response::Refused;
    seen.plan.legs[0].end = LegEnd::Closed;
    seen.plan.legs[0].choice = failed(Forward, "n1", "no_holder", "closed", "");
    assert_eq!(last(&seen), (Forward, "n1 no_holder".to_owned()));

    seen.response = Response::Answer(None);
    assert_eq!(last(&seen), (Reply, "n1 -".to_owned()));

    add_departure(&mut seen, "@1", "198.18.0.1:40000");
    assert_eq!(last(&seen), (Forward, "n1 wrong_way_out".to_owned()));
}

#[test]
fn an_allow_list_is_blamed_for_a_local_task_only_on_another_network() {
    for (subnet, is_blamed) in [("10.0.0.0/16", false), ("10.9.0.0/16", true)] {
        let mut seen = ends_after(1);
        seen.plan.network = None;
        seen.probe.to = of("198.18.0.1:80");
        report(&mut seen, "@1").backend = None;
        report(&mut seen, "@1").requests[0].packet.to = of("198.18.0.1:80");

        let service = seen.plan.service.as_mut().unwrap();
        service.traffic.allow_from = [of("198.18.0.1/32")].into();
        service.subnets = vec![of(subnet)];
        assert_eq!(last(&seen).1.contains("not_allowed"), is_blamed, "{:?}", last(&seen));
    }
}
