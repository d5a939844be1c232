//! Tests of the traffic options that need crafted packets or aged entries. The story `traffic_options` has the rest.

use std::{collections::BTreeSet, os::fd::AsFd as _};

use ebpf_abi::{
    AffVal, Backend, Flow, SvcVal,
    flow_state::IdleTimeouts,
    mac,
    options::{MASQUERADE, OptionKey, SVC_ALLOW, SVC_IN_TURN, SVC_LEAST_LOADED, SVC_STICKY},
};
use model::spec::FlowTimeouts;

use super::{
    detached::{Bench, REDIRECT, REMOTE_MAC, SHOT, TASK_MAC, VNI, bench, ip_of},
    packets::{ACK, Read, SYN, Spec, TCP, UDP},
    world::{World, isolated},
};
use crate::bpf::{Hook, batch, sys};

const FIN: u8 = 1;
const SCTP: u8 = 132;

/// Gives all services these flags, and the local backend or both.
fn configure(b: &mut Bench, flags: u16, lut_len: u32) {
    for (key, value) in b.path.services.get_all().clone() {
        let value = SvcVal {
            flags,
            // As the previous release leaves it.
            lut_off: u32::from(flags & ebpf_abi::options::SVC_ALLOW != 0) << 31,
            lut_len,
            ..value
        };
        b.path.services.upsert(key, value).unwrap();
    }
    for backend in [TASK_MAC, REMOTE_MAC] {
        set(b, OptionKey::weight(1, VNI, mac(backend)), 1);
    }
}

fn set(b: &mut Bench, key: OptionKey, value: u32) {
    b.path.balancing.options.upsert(key, value).unwrap();
}

fn send(b: &Bench, proto: u8, from: &str, flags: u8) -> (i32, Read) {
    let to = if from.starts_with('[') {
        "[2001:db8::1]:80"
    } else {
        "198.18.0.1:80"
    };
    let (verdict, out) = b.run(
        Hook::Netdev,
        &Spec {
            flags,
            ..Spec::new(proto, from, to)
        }
        .build(),
    );
    (verdict, Read::new(&out))
}

/// The MAC of the backend that gets a packet from this client port.
fn backend(b: &Bench, proto: u8, port: u16, flags: u8) -> [u8; 6] {
    send(b, proto, &format!("198.18.0.9:{port}"), flags).1.dst_mac
}

/// Makes all entries of `affinity` or `sticky` older.
fn age(w: &World, map: &str, ticks: u32) {
    let map = sys::open_pin(&w.folder("netd").join(format!("map_{map}"))).unwrap();
    let mut all = Vec::new();
    batch::read_all(map.as_fd(), |flow: Flow, entry: AffVal| all.push((flow, entry))).unwrap();
    for (flow, entry) in all {
        let older = AffVal::new(entry.backend, entry.state(), entry.ts.wrapping_sub(ticks));
        sys::update(map.as_fd(), &flow, &older).unwrap();
    }
}

#[test]
fn a_flow_keeps_its_backend_until_the_timeout_of_its_state() {
    let IdleTimeouts {
        tcp: tcp_s,
        tcp_fin: tcp_fin_s,
        udp: udp_s,
    } = IdleTimeouts::default();
    assert_eq!(
        FlowTimeouts {
            tcp_s,
            tcp_fin_s,
            udp_s
        },
        FlowTimeouts::USUAL
    );
    isolated(|w| {
        let mut b = bench(w);
        let timeouts = IdleTimeouts {
            tcp: 3000,
            tcp_fin: 2000,
            udp: 1000,
        };
        b.path.balancing.timeouts.upsert(VNI, timeouts).unwrap();
        let flows = [(UDP, 1, ACK), (TCP, 2, FIN | ACK), (TCP, 3, ACK)];
        for (proto, port, last) in flows {
            backend(&b, proto, port, SYN);
            backend(&b, proto, port, last);
        }
        b.path.lut().write_row(0, &[2]).unwrap();
        for (expired, ticks) in [500, 1500, 2500, 3500].into_iter().enumerate() {
            age(w, "affinity", ticks);
            let moved = flows.map(|(proto, port, _)| backend(&b, proto, port, ACK) == REMOTE_MAC);
            assert_eq!(moved, [0, 1, 2].map(|n| n < expired), "after {ticks} ticks");
        }
    });
}

#[test]
fn a_repeated_syn_takes_no_turn_and_a_sticky_client_takes_one_after_its_time() {
    isolated(|w| {
        let mut b = bench(w);
        configure(&mut b, SVC_IN_TURN, 2);
        assert_eq!(
            [1, 1, 2].map(|port| backend(&b, TCP, port, SYN)),
            [TASK_MAC, TASK_MAC, REMOTE_MAC]
        );
        configure(&mut b, SVC_IN_TURN | SVC_STICKY, 2);
        set(&mut b, OptionKey::sticky_time(1), 1000);
        for (port, ticks, expected) in [
            (3, 0, TASK_MAC),
            (4, 600, TASK_MAC),
            (5, 600, TASK_MAC),
            (6, 1000, REMOTE_MAC),
        ] {
            age(w, "sticky", ticks);
            assert_eq!(backend(&b, TCP, port, SYN), expected, "port {port}");
        }
        set(&mut b, OptionKey::silent(1, VNI, mac(REMOTE_MAC), 80u16.to_be(), 6), 1);
        assert_eq!(backend(&b, TCP, 7, SYN), TASK_MAC);
    });
}

#[test]
fn a_connection_loads_its_backend_until_it_ends_or_times_out() {
    isolated(|w| {
        let mut b = bench(w);
        configure(&mut b, SVC_LEAST_LOADED, 2);
        let chosen = |first: u16| BTreeSet::from_iter((first..first + 10).map(|port| backend(&b, TCP, port, SYN)));
        let connect = |port| [SYN, ACK].map(|flags| backend(&b, TCP, port, flags))[1];
        let recount = || b.path.balancing.recount_loads(b.path.backends.get_all()).unwrap();
        let busy = connect(1);
        assert!(!chosen(100).contains(&busy));
        backend(&b, TCP, 1, FIN | ACK);
        assert!(chosen(200).contains(&busy));
        let busy = connect(2);
        recount();
        assert!(!chosen(300).contains(&busy));
        age(w, "affinity", 8000);
        recount();
        assert_eq!(chosen(400).len(), 2);
    });
}

#[test]
fn the_lightest_of_many_backends_gets_the_flow_and_each_port_counts_its_own() {
    isolated(|w| {
        let mut b = bench(w);
        let remote = b.path.backends.get_all()[&2];
        let cells = Vec::from_iter(10..110);
        for cell in &cells {
            let mac = mac([2, 0x77, 0, 0, 1, *cell as u8]);
            b.path.backends.upsert(*cell, Backend { mac, ..remote }).unwrap();
            set(&mut b, OptionKey::weight(1, VNI, mac), 1);
        }
        b.path.lut().write_row(0, &cells).unwrap();
        configure(&mut b, SVC_LEAST_LOADED, 100);
        let connect = |port| [SYN, ACK].map(|flags| backend(&b, TCP, port, flags))[1];
        let first = Vec::from_iter((0..100).map(|n| connect(1000 + n)));
        assert_eq!(BTreeSet::from_iter(&first).len(), 100);
        for n in [70, 30, 95] {
            backend(&b, TCP, 1000 + n, FIN | ACK);
            assert_eq!(connect(2000 + n), first[usize::from(n)]);
        }
        // Port 81 has no connections, so its backends take turns, however light one is on port 80.
        backend(&b, TCP, 1050, FIN | ACK);
        let other_port = |port: u16| {
            let syn = Spec {
                flags: SYN,
                ..Spec::new(TCP, &format!("198.18.0.9:{port}"), "198.18.0.1:81")
            };
            Read::new(&b.run(Hook::Netdev, &syn.build()).1).dst_mac
        };
        assert_eq!(BTreeSet::from_iter((1..=10).map(other_port)).len(), 10);
    });
}

#[test]
fn an_allow_list_keeps_the_families_apart_and_cuts_open_connections() {
    isolated(|w| {
        let mut b = bench(w);
        send(&b, TCP, "198.18.0.9:1", SYN);
        configure(&mut b, SVC_ALLOW, 1);
        set(&mut b, OptionKey::allowed_source(1, true, ip_of("::"), 128), 1);
        set(&mut b, OptionKey::allowed_source(1, false, ip_of("198.18.0.10"), 1), 1);
        set(&mut b, OptionKey::allowed_source(2, false, ip_of("0.0.0.0"), 32), 1);
        for (from, flags, verdict) in [
            ("198.18.0.9:1", ACK, SHOT),
            ("198.18.0.9:2", SYN, SHOT),
            ("198.18.0.9:2", ACK, SHOT),
            ("198.18.0.11:2", SYN, REDIRECT),
            ("198.18.0.12:2", SYN, SHOT),
            ("[2001:db8::9]:2", SYN, REDIRECT),
        ] {
            assert_eq!(send(&b, TCP, from, flags).0, verdict, "{from}");
        }
        assert_eq!(b.count("drop_source_not_allowed"), 4);
    });
}

#[test]
fn masqueraded_clients_with_one_port_stay_apart_and_outlast_the_option() {
    isolated(|w| {
        let mut b = bench(w);
        let seen = |b: &Bench, from: &str, flags| send(b, TCP, from, flags).1.ends().0;
        let early = seen(&b, "198.18.0.9:5000", SYN);
        configure(&mut b, MASQUERADE, 1);
        assert_eq!(seen(&b, "198.18.0.9:5000", ACK), early);
        assert_ne!(seen(&b, "198.18.0.9:5000", SYN), early);
        let clients = (1..2000).map(|n| format!("[2001:db8::1:{n}]:5000"));
        let given = Vec::from_iter(clients.map(|from| (send(&b, TCP, &from, SYN).1, from)));
        configure(&mut b, 0, 1);
        for (given, from) in &given {
            let masked = given.ends().0;
            assert!(
                masked.ip().to_string() == "2001:db8::1" && (1024..32_768).contains(&masked.port()),
                "{masked}"
            );
            assert_eq!(b.reply(given, TCP).ends().1.to_string(), *from);
            assert_eq!(seen(&b, from, ACK), masked);
            assert_eq!(seen(&b, from, SYN).to_string(), *from);
        }
    });
}

/// RFC 9260, appendix A.
fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    !bytes
        .iter()
        .fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

fn with_crc(sctp: &[u8]) -> Vec<u8> {
    let mut out = sctp.to_vec();
    out[8..12].fill(0);
    let crc = crc32c(&out);
    out[8..12].copy_from_slice(&crc.to_le_bytes());
    out
}

#[test]
fn sctp_has_a_valid_checksum_after_its_ports_change() {
    assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    isolated(|w| {
        let mut b = bench(w);
        configure(&mut b, MASQUERADE, 1);
        for (mut key, value) in b.path.services.get_all().clone() {
            key.proto = SCTP.into();
            b.path.services.upsert(key, value).unwrap();
        }
        for (from, to) in [
            ("198.18.0.9:5000", "198.18.0.1:80"),
            ("[2001:db8::9]:5000", "[2001:db8::1]:80"),
        ] {
            for (payload, options) in [(8, 0), (12, 8), (248, 0), (1400, 16), (3000, 0)] {
                let mut packet = Spec {
                    payload,
                    options,
                    ..Spec::new(SCTP, from, to)
                }
                .build();
                let mut sctp = packet.split_off(packet.len() - 8 - payload);
                // The length of the first chunk.
                sctp[14..16].copy_from_slice(&[0, 4]);
                packet.extend(with_crc(&sctp));
                let given = Read::new(&b.run(Hook::Netdev, &packet).1);
                assert_eq!(given.ports().1, 8080);
                assert_eq!(given.rest, with_crc(&given.rest), "{from}, {payload} bytes");
            }
        }
    });
}

#[test]
fn a_suspected_backend_keeps_the_flows_that_hash_to_it_and_gets_new_ones_only_as_the_last() {
    fn suspect(b: &mut Bench, suspects: &[[u8; 6]]) {
        for (cell, mut backend) in b.path.backends.get_all().clone() {
            if suspects.iter().any(|suspect| mac(*suspect) == backend.mac) {
                backend.state = ebpf_abi::BACKEND_SUSPECTED;
                b.path.backends.upsert(cell, backend).unwrap();
            }
        }
    }
    let backends_of = |b: &Bench, proto, ports: std::ops::Range<u16>, flags| {
        Vec::from_iter(ports.map(|port| backend(b, proto, port, flags)))
    };
    for flags in [0, SVC_IN_TURN, SVC_LEAST_LOADED] {
        isolated(move |w| {
            let mut b = bench(w);
            configure(&mut b, flags, 2);
            let udp_flows = backends_of(&b, UDP, 100..140, 0);
            let connections = backends_of(&b, TCP, 100..140, ACK);
            assert!(udp_flows.contains(&REMOTE_MAC) && connections.contains(&REMOTE_MAC));

            suspect(&mut b, &[REMOTE_MAC]);
            assert_eq!(backends_of(&b, UDP, 100..140, 0), udp_flows);
            // The connections lose their entries, and so depend on the hash.
            age(w, "affinity", 8000);
            assert_eq!(backends_of(&b, TCP, 100..140, ACK), connections);
            assert_eq!(backends_of(&b, TCP, 200..240, SYN), [TASK_MAC; 40]);
            assert_eq!(backends_of(&b, UDP, 200..240, 0), [TASK_MAC; 40]);

            suspect(&mut b, &[TASK_MAC]);
            let last_resort = BTreeSet::from_iter(backends_of(&b, UDP, 300..340, 0));
            assert!(last_resort.contains(&REMOTE_MAC) && last_resort.is_subset(&[TASK_MAC, REMOTE_MAC].into()));
        });
    }
}
