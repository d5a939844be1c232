//! Answers a task's ARP (RFC 826) and neighbour discovery (RFC 4861) for the addresses of overlays.
//!
//! The answer is [`next_hop_mac`]. The kernel's proxy would give the veth's MAC, and a frame would then not tell which
//! next hop its sender has chosen. The kernel still answers for the task's default gateway.

use aya_ebpf::helpers::generated::{bpf_csum_diff, bpf_skb_change_tail};
use ebpf_abi::{Addr, Mac, gateway::next_hop_mac};
use packet::{DROP, ETH_P_IPV6, ETHERNET, Headers, ICMPV6, NEXT, Packet};

use crate::gateway::network_of;

const ETH_P_ARP: u32 = 0x0806_u16.to_be() as u32;
const ARP_REQUEST: u16 = 1_u16.to_be();
const ARP_REPLY: u16 = 2_u16.to_be();

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const SOLICITED_OVERRIDE: u32 = 0x6000_0000_u32.to_be();
/// Of the target in a solicitation, from its ICMPv6 header on.
const TARGET_OFFSET: u32 = 8;
/// Bytes of an advertisement behind its IPv6 header.
const ADVERTISEMENT_LEN: u32 = 32;
/// Type and length of the option "target link-layer address".
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
const IPV6_VERSION: u32 = 6 << 28;
/// Receivers discard neighbour discovery with any other hop limit.
const HOP_LIMIT: u32 = 255;
/// fe80::1. Policy lets neighbour discovery pass by its link-local source.
const ROUTER: [u32; 4] = [0xfe80_0000_u32.to_be(), 0, 0, 1_u32.to_be()];

#[repr(C)]
#[derive(Default)]
struct Arp {
    types_and_lengths: [u16; 3],
    operation: u16,
    sender_mac: Mac,
    sender: [u8; 4],
    target_mac: Mac,
    target: [u8; 4],
}

/// A neighbour advertisement with its IPv6 header.
#[repr(C)]
struct Advertisement {
    first_words: [u32; 2],
    source: [u32; 4],
    destination: [u32; 4],
    type_and_code: [u8; 2],
    checksum: u16,
    flags: u32,
    target: Addr,
    option: [u8; 2],
    mac: Mac,
}

/// Returns the tc verdict, which is [`NEXT`] for every packet that it does not answer.
#[inline(always)]
pub(crate) fn answer(packet: Packet, headers: &Headers) -> i32 {
    match packet.ethertype() {
        ETH_P_ARP => answer_arp(packet),
        ETH_P_IPV6 if headers.protocol == ICMPV6 => answer_solicitation(packet, headers),
        _ => NEXT,
    }
}

#[inline(never)]
fn answer_arp(packet: Packet) -> i32 {
    let Some(request) = packet.read::<Arp>(ETHERNET) else {
        return NEXT;
    };
    let target = Addr::v4(request.target);
    let sender = u32::from_ne_bytes(request.sender);
    // An answer to a probe or an announcement (RFC 5227) would report a duplicate address.
    if request.operation != ARP_REQUEST || sender == 0 || sender == target.w[3] || network_of(&target) == 0 {
        return NEXT;
    }

    let mac = next_hop_mac(&target);
    let reply = Arp {
        operation: ARP_REPLY,
        sender_mac: mac,
        sender: request.target,
        target_mac: request.sender_mac,
        target: request.sender,
        ..request
    };
    send_back(packet, &reply, mac)
}

#[inline(never)]
fn answer_solicitation(packet: Packet, headers: &Headers) -> i32 {
    // Duplicate address detection sends from the unspecified address.
    if packet.read(headers.transport) != Some(SOLICITATION) || headers.source[0] == 0 {
        return NEXT;
    }
    let Some(target) = packet.read::<Addr>(headers.transport + TARGET_OFFSET) else {
        return NEXT;
    };
    if network_of(&target) == 0 {
        return NEXT;
    }

    // The checksum covers a pseudo header (RFC 8200 8.1), whose length and protocol stand in for the first words.
    let mut reply = Advertisement {
        first_words: [ADVERTISEMENT_LEN.to_be(), u32::from(ICMPV6).to_be()],
        source: ROUTER,
        destination: headers.source,
        type_and_code: [ADVERTISEMENT, 0],
        checksum: 0,
        flags: SOLICITED_OVERRIDE,
        target,
        option: TARGET_MAC_OPTION,
        mac: next_hop_mac(&target),
    };
    let length = size_of::<Advertisement>() as u32;
    // SAFETY: the helper reads `reply`, which has no padding. The null buffer has length 0.
    let sum = unsafe { bpf_csum_diff(core::ptr::null_mut(), 0, (&raw mut reply).cast(), length, 0) } as u32;
    let sum = (sum & 0xffff) + (sum >> 16);
    reply.checksum = !((sum + (sum >> 16)) as u16);
    reply.first_words = [
        IPV6_VERSION.to_be(),
        (ADVERTISEMENT_LEN << 16 | u32::from(ICMPV6) << 8 | HOP_LIMIT).to_be(),
    ];

    // SAFETY: this is the program's context. The helper may move the packet, and no pointer into it is held.
    if unsafe { bpf_skb_change_tail(packet.0, ETHERNET + length, 0) } != 0 {
        return DROP;
    }
    send_back(packet, &reply, reply.mac)
}

/// Replaces the frame's payload, and returns the frame to its sender with the source MAC `from`.
#[inline(always)]
fn send_back<T>(packet: Packet, payload: &T, from: Mac) -> i32 {
    let Some([_, task]) = packet.macs() else { return DROP };
    if packet.set_macs(task, from).is_none() || packet.write(ETHERNET, payload, 0).is_none() {
        return DROP;
    }
    packet.redirect(packet.ifindex())
}
