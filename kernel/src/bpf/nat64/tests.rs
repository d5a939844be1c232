//! The translator on crafted packets. The story `ipv6_clients` has real sockets.

use std::net::Ipv4Addr;

use ebpf_abi::nat64::embed;
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use super::*;
use crate::{
    bpf::test_run::{self, PacketOrigin},
    netns::run_in_new,
};

const CLIENT: Ipv4Addr = Ipv4Addr::new(240, 70, 1, 2);
const TASK: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 2);
const REQUEST: [Ipv4Addr; 2] = [CLIENT, TASK];
const REPLY: [Ipv4Addr; 2] = [TASK, CLIENT];

const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const FRAGMENT: u8 = 44;
const ICMPV6: u8 = 58;
const DESTINATION_OPTIONS: u8 = 60;
const DONT_FRAGMENT: u32 = 0x4000;
const TC_ACT_REDIRECT: i32 = 7;

/// Writes the checksum of `pseudo_header` and `bytes` at the offset `field`.
fn with_checksum(pseudo_header: &[u8], bytes: &[u8], field: usize) -> Vec<u8> {
    let padded = [pseudo_header, bytes, &[0]].concat();
    let sum: u32 = padded
        .as_chunks()
        .0
        .iter()
        .map(|word| u32::from(u16::from_be_bytes(*word)))
        .sum();
    let mut bytes = bytes.to_vec();
    bytes[field..field + 2].copy_from_slice(&(!(sum % 0xffff) as u16).to_be_bytes());
    bytes
}

fn ipv4([from, to]: [Ipv4Addr; 2], protocol: u8, id_and_fragment: u32, payload: &[u8]) -> Vec<u8> {
    let [high, low] = (20 + payload.len() as u16).to_be_bytes();
    let words = [
        [0x45, 0xb9, high, low],
        id_and_fragment.to_be_bytes(),
        [60, protocol, 0, 0],
        from.octets(),
        to.octets(),
    ];
    [&with_checksum(&[], words.as_flattened(), 10), payload].concat()
}

fn ipv6(ends: [Ipv4Addr; 2], next: u8, payload: &[u8]) -> Vec<u8> {
    let [high, low] = (payload.len() as u16).to_be_bytes();
    let addresses = ends.map(|end| embed(end).octets());
    [
        &[0x6b, 0x90, 0, 0, high, low, next, 60],
        addresses.as_flattened(),
        payload,
    ]
    .concat()
}

fn ipv6_with_checksum(ends: [Ipv4Addr; 2], next: u8, payload: &[u8], field: usize) -> Vec<u8> {
    let packet = ipv6(ends, next, payload);
    let pseudo_header = [&packet[8..40], &packet[4..6], &[0, next]].concat();
    ipv6(ends, next, &with_checksum(&pseudo_header, payload, field))
}

fn icmp_error(kind: u8, code: u8, mtu: u32, quote: &[u8]) -> Vec<u8> {
    [&[kind, code, 0, 0][..], &mtu.to_be_bytes(), quote].concat()
}

/// Each case has a name, a packet and its translation. An empty translation stands for a drop.
fn cases() -> Vec<(&'static str, Vec<u8>, Vec<u8>)> {
    // As a datagram, it has no checksum.
    let data = Vec::from_iter((0..1301u32).map(|index| (index / 8) as u8));
    let with_options = [&[TCP, 0, 1, 4, 0, 0, 0, 0], &data[..]].concat();
    let fragment = [&[UDP, 0, 0, 0x29, 0, 0, 0x12, 0x34], &data[..1296]].concat();
    let [request4, reply4] = [REQUEST, REPLY].map(|ends| ipv4(ends, TCP, DONT_FRAGMENT, &data));
    let [request6, reply6] = [REQUEST, REPLY].map(|ends| ipv6(ends, TCP, &data));

    vec![
        ("request", request6.clone(), request4.clone()),
        ("reply", reply4.clone(), reply6.clone()),
        (
            "options",
            ipv6(REQUEST, DESTINATION_OPTIONS, &with_options),
            request4.clone(),
        ),
        (
            "client's fragment",
            ipv6(REQUEST, FRAGMENT, &fragment),
            ipv4(REQUEST, UDP, 0x1234_2005, &data[..1296]),
        ),
        (
            "task's fragment",
            ipv4(REPLY, UDP, 0x1234_2005, &data[..1296]),
            ipv6(REPLY, FRAGMENT, &fragment),
        ),
        (
            "no checksum",
            ipv4(REPLY, UDP, 0, &data),
            ipv6_with_checksum(REPLY, UDP, &data, 6),
        ),
        (
            "too big for the tunnel",
            ipv4(REPLY, ICMP, 0, &icmp_error(3, 4, 1300, &request4[..28])),
            ipv6_with_checksum(REPLY, ICMPV6, &icmp_error(2, 0, 1320, &request6[..48]), 2),
        ),
        (
            "too big for the client",
            ipv6(REQUEST, ICMPV6, &icmp_error(2, 0, 1300, &reply6)),
            ipv4(
                REQUEST,
                ICMP,
                DONT_FRAGMENT,
                &with_checksum(&[], &icmp_error(3, 4, 1280, &reply4), 2),
            ),
        ),
        (
            "ping",
            ipv4(REPLY, ICMP, 0, &icmp_error(8, 0, 0, &request4)),
            Vec::new(),
        ),
        ("from no client", reply6, Vec::new()),
        ("to no client", request4, Vec::new()),
    ]
}

#[test]
fn packets_are_translated_both_ways() {
    run_in_new(|| {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let none: Option<&str> = None;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some("bpf"), "/sys/fs/bpf", Some("bpf"), MsFlags::empty(), none).unwrap();
        let program = PINNED
            .open("/sys/fs/bpf/nat64".as_ref(), || Ok(()))
            .unwrap_or_else(|e| panic!("{e}"));

        for (name, packet, expected) in cases() {
            let ethertype: u16 = if packet[0] >> 4 == 6 { 0x86dd } else { 0x0800 };
            let frame = [&[0; 12][..], &ethertype.to_be_bytes(), &packet].concat();
            let origin = PacketOrigin {
                ifindex: 1,
                gso_size: 0,
            };
            let (verdict, frame, _) = test_run::run(program.as_fd(), &frame, origin, 1).unwrap();
            let translated = if verdict == TC_ACT_REDIRECT { &frame[14..] } else { &[] };
            assert_eq!(translated, expected, "{name}");
        }
    })
    .unwrap();
}
