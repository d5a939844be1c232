//! Tests that floods leave other flows their entries. No packet leaves `BPF_PROG_TEST_RUN`.

use ebpf_abi::Backend;
use mesh::ebpf::Sizes;

use super::{
    detached::{Bench, NODE_MAC, REDIRECT, TASK_MAC, VNI, bench},
    packets::{ACK, Read, SYN, Spec, TCP, UDP},
    world::{World, isolated},
};
use crate::bpf::Hook;

const MILLION: u32 = 1_000_000;
/// Offsets in a frame with IPv4.
const SOURCE: usize = 26;
const DESTINATION: usize = 30;
const PORTS: usize = 34;

/// With the maps that traffic brings about on a machine of 4 to 32 GiB.
fn busy_bench(w: &World) -> Bench {
    let mut b = bench(w);
    let flows = 262_144;
    b.path
        .resize(Sizes {
            flows,
            ..b.path.sizes()
        })
        .unwrap();
    b
}

/// Flows of both protocols and families to port 80, with the last packet of each as the task got it.
pub(super) fn open(b: &Bench, ports: std::ops::Range<u16>, packets: &[u8]) -> Vec<(Spec, Read)> {
    let one = |port: u16| {
        let (from, to) =
            [("198.18.0.9", "198.18.0.1:80"), ("[2001:db8::9]", "[2001:db8::1]:80")][usize::from(port / 2 % 2)];
        let mut spec = Spec::new([TCP, UDP][usize::from(port % 2)], &format!("{from}:{port}"), to);
        let mut given = Vec::new();
        for flags in packets {
            spec.flags = *flags;
            given = b.run(Hook::Netdev, &spec.build()).1;
        }
        (Spec { flags: ACK, ..spec }, Read::new(&given))
    };
    ports.map(one).collect()
}

/// Counts the flows that have lost an entry. The task sends first, and the hash now leads elsewhere.
pub(super) fn broken(b: &mut Bench, flows: &[(Spec, Read)]) -> usize {
    b.path.lut().write_row(0, &[2]).unwrap();
    let intact = |(spec, given): &(Spec, Read)| {
        let (client, task) = given.ends();
        let reply = Spec {
            src_mac: TASK_MAC,
            from: task,
            to: client,
            ..spec.clone()
        };
        Read::new(&b.run(Hook::Endpoint, &reply.build()).1).ends() == (spec.to, spec.from)
            && Read::new(&b.run(Hook::Netdev, &spec.build()).1).ends() == given.ends()
    };
    flows.iter().filter(|flow| !intact(flow)).count()
}

/// Opens flows from scattered sources in 198.19.0.0/16. The task answers those to port 80.
fn flood(b: &Bench, proto: u8, port: u16, packets: &[u8], sources: std::ops::Range<u32>) {
    let request = Spec::new(proto, "198.19.0.0:1", &format!("198.18.0.1:{port}"));
    let mut requests = Vec::from_iter(packets.iter().map(|flags| {
        Spec {
            flags: *flags,
            ..request.clone()
        }
        .build()
    }));
    let reply = Spec::new(proto, "10.77.1.2:8080", "198.19.0.0:1");
    let mut reply = Spec {
        src_mac: TASK_MAC,
        dst_mac: NODE_MAC,
        flags: SYN | ACK,
        ..reply
    }
    .build();
    for n in sources {
        let source = n.wrapping_mul(0x9e37_79b1).to_be_bytes();
        let (host, client_port) = source.split_at(2);
        for request in &mut requests {
            request[SOURCE + 2..][..2].copy_from_slice(host);
            request[PORTS..][..2].copy_from_slice(client_port);
            assert_eq!(b.run(Hook::Netdev, request).0, REDIRECT);
        }
        if port == 80 {
            reply[DESTINATION + 2..][..2].copy_from_slice(host);
            reply[PORTS + 2..][..2].copy_from_slice(client_port);
            b.run(Hook::Endpoint, &reply);
        }
    }
}

fn established_flows_survive(proto: u8, sources: u32) {
    isolated(move |w| {
        let mut b = busy_bench(w);
        let mut flows = open(&b, 10_000..12_000, &[SYN, ACK]);
        flood(&b, proto, 80, &[SYN], 0..sources / 10);
        flows.extend(open(&b, 20_000..22_000, &[SYN, ACK]));
        flood(&b, proto, 80, &[SYN], sources / 10..sources);
        assert_eq!(broken(&mut b, &flows), 0, "of {}", flows.len());
        assert!(b.count("flows_recycled") > u64::from(sources));
    });
}

#[test]
#[ignore = "lane packets"]
fn a_million_syns_or_udp_sources_break_no_established_flow() {
    established_flows_survive(TCP, MILLION);
    established_flows_survive(UDP, MILLION);
}

#[test]
#[ignore = "lane packets"]
fn a_million_established_flows_of_one_network_break_none_of_another() {
    isolated(|w| {
        let mut b = busy_bench(w);
        let other = Backend {
            vni: VNI + 1,
            addr4: u32::from_ne_bytes([10, 88, 1, 2]),
            ..b.path.backends.get_all()[&1]
        };
        b.path.backends.upsert(3, other).unwrap();
        b.path.lut().write_row(1, &[3]).unwrap();
        // More than the network's budget, so that some are on probation too.
        let mut flows = open(&b, 10_000..30_000, &[SYN, ACK]);
        flood(&b, TCP, 81, &[SYN, ACK], 0..MILLION / 2);
        let unanswered = open(&b, 40_000..44_000, &[SYN]);
        flows.extend(unanswered.into_iter().filter(|(spec, _)| spec.proto == UDP));
        flood(&b, UDP, 81, &[SYN, ACK], 0..MILLION / 2);
        assert_eq!(broken(&mut b, &flows), 0, "of {}", flows.len());
    });
}
