//! Answers an endpoint's ARP (RFC 826) and neighbour discovery (RFC 4861). An address of an overlay resolves to
//! a MAC that names it as a next hop, and the node's to its MAC. The endpoint's own get no answer.

use aya_ebpf::helpers::generated::{bpf_csum_diff, bpf_skb_change_tail};
use ebpf_abi::{Addr, C_NEIGHBOUR, EpCfg, Mac, NodeCfg, gateway::next_hop_mac};

use crate::{
    counters::count,
    nat::fold16,
    parse::{ICMPV6, IPV4, Packet, same_addr},
    routes::in_pools,
    scratch,
    skb::{SHOT, Skb},
    wire,
};

const REQUEST: u16 = 1_u16.to_be();
const REPLY: u16 = 2_u16.to_be();
const SOLICITATION: u8 = 135;
/// Neighbour advertisement with the flags solicited and override.
const ADVERTISEMENT: u32 = 136 << 24;
const SOLICITED_OVERRIDE: u32 = 0x6000_0000;

const HARDWARE_ETHERNET: u16 = 1_u16.to_be();
/// Bytes of an advertisement behind its IPv6 header.
const ADVERTISEMENT_LEN: u32 = 32;
/// Receivers discard neighbour discovery with any other hop limit.
const HOP_LIMIT: u32 = 255;
/// Type (2) and length (one unit of 8 bytes) of the option "target link-layer address".
const TARGET_MAC_OPTION: u16 = 0x0201;
/// Bytes that an advertisement's checksum covers, with the pseudo header.
const CHECKSUMMED_LEN: u32 = wire::IPV6_LEN + ADVERTISEMENT_LEN;

// Indices of an advertisement's 32-bit words, counted from its IPv6 header.
const TYPE_AND_CHECKSUM_WORD: usize = wire::IPV6_WORDS;
const FLAGS_WORD: usize = TYPE_AND_CHECKSUM_WORD + 1;
const TARGET_WORD: usize = FLAGS_WORD + 1;
const OPTION_WORD: usize = TARGET_WORD + wire::IPV6_ADDRESS_WORDS;

// Indices of the fields in an `Arp`.
const HARDWARE: usize = 7;
const PROTOCOL: usize = 8;
const OPERATION: usize = 10;
const SENDER_MAC: usize = 11;
const SENDER_IP: usize = 14;
const TARGET_MAC: usize = 16;
const TARGET_IP: usize = 19;

/// An ARP packet with its Ethernet header, as half words.
type Arp = [u16; 21];

/// 169.254.1.1, the default gateway of tasks, as on the wire.
const GATEWAY: u32 = 0xa9fe_0101_u32.to_be();

/// fe80::1, the source of advertisements. Policy lets neighbour discovery pass by its link-local source.
const ROUTER: [u32; 4] = [0xfe80_0000_u32.to_be(), 0, 0, 1_u32.to_be()];

#[inline(always)]
fn resolve(cfg: &NodeCfg, target: &Addr) -> Mac {
    if in_pools(target) {
        next_hop_mac(target)
    } else {
        cfg.mac
    }
}

/// Answers an ARP request; everything else is dropped.
#[inline(never)]
pub(crate) fn arp(skb: Skb, cfg: &NodeCfg, endpoint: &EpCfg) -> i32 {
    let mut frame: Arp = [0; 21];
    if !skb.load(0, &mut frame)
        || frame[OPERATION] != REQUEST
        || frame[HARDWARE] != HARDWARE_ETHERNET
        || frame[PROTOCOL] != IPV4
    {
        return SHOT;
    }
    let target = u32::from(frame[TARGET_IP]) | u32::from(frame[TARGET_IP + 1]) << 16;
    // An answer to a probe (RFC 5227), which has no sender, would report a duplicate address.
    if target == endpoint.addr4 || frame[SENDER_IP] | frame[SENDER_IP + 1] == 0 {
        return SHOT;
    }
    // A socket that is bound to a device and has no route takes every IPv4 address to be on the link. An answer would
    // lead it past the task's kill switch.
    if target != GATEWAY && !in_pools(&Addr::v4_word(target)) {
        return SHOT;
    }

    let sender_mac = [frame[SENDER_MAC], frame[SENDER_MAC + 1], frame[SENDER_MAC + 2]];
    let sender_ip = [frame[SENDER_IP], frame[SENDER_IP + 1]];
    // Turn the request into its reply, beginning with the Ethernet destination and source.
    [frame[0], frame[1], frame[2]] = sender_mac;
    [frame[3], frame[4], frame[5]] = cfg.mac;
    frame[OPERATION] = REPLY;
    [frame[SENDER_MAC], frame[SENDER_MAC + 1], frame[SENDER_MAC + 2]] = resolve(cfg, &Addr::v4_word(target));
    [frame[SENDER_IP], frame[SENDER_IP + 1]] = [frame[TARGET_IP], frame[TARGET_IP + 1]];
    [frame[TARGET_MAC], frame[TARGET_MAC + 1], frame[TARGET_MAC + 2]] = sender_mac;
    [frame[TARGET_IP], frame[TARGET_IP + 1]] = sender_ip;

    if !skb.store(0, &frame) {
        return SHOT;
    }
    count(C_NEIGHBOUR);
    skb.return_to_sender()
}

/// Bytes of an advertisement: Ethernet, IPv6, ICMPv6, target, link-layer address option.
const ADVERTISEMENT_FRAME_LEN: u32 = wire::ETH_LEN + wire::IPV6_LEN + ADVERTISEMENT_LEN;

/// Handles ICMPv6 types 133-137. Answers a solicitation for another address. Drops router messages,
/// redirects and duplicate address detection.
#[inline(never)]
pub(crate) fn discovery(skb: Skb, cfg: &NodeCfg, endpoint: &EpCfg, packet: &Packet, icmp_type: u8) -> i32 {
    let mut target = Addr::default();
    if icmp_type != SOLICITATION || !skb.load(packet.l4 + wire::ICMP_LEN, &mut target) {
        return SHOT;
    }
    let is_own_target = same_addr(&target, &endpoint.addr6) || same_addr(&target, &endpoint.link6);
    // Duplicate address detection sends from the unspecified address.
    let unspecified =
        packet.flow.saddr.w[0] | packet.flow.saddr.w[1] | packet.flow.saddr.w[2] | packet.flow.saddr.w[3] == 0;
    let is_own_source =
        same_addr(&packet.flow.saddr, &endpoint.addr6) || same_addr(&packet.flow.saddr, &endpoint.link6);
    // Reply only to the endpoint's own addresses. Solicitations on behalf of extra addresses also use one of these two.
    if is_own_target || unspecified || !is_own_source {
        return SHOT;
    }

    // SAFETY: only this function borrows the advertisement.
    let Some(words) = (unsafe { scratch::advertisement() }) else {
        return SHOT;
    };
    // The checksum covers a pseudo header (RFC 8200 8.1), so build that first.
    words[wire::PSEUDO_LENGTH_WORD] = ADVERTISEMENT_LEN.to_be();
    words[wire::PSEUDO_PROTOCOL_WORD] = ICMPV6.to_be();
    let mut i = 0;
    while i < wire::IPV6_ADDRESS_WORDS {
        words[wire::IPV6_SOURCE_WORD + i] = ROUTER[i];
        words[wire::IPV6_DESTINATION_WORD + i] = packet.flow.saddr.w[i];
        words[TARGET_WORD + i] = target.w[i];
        i += 1;
    }
    words[TYPE_AND_CHECKSUM_WORD] = ADVERTISEMENT.to_be();
    words[FLAGS_WORD] = SOLICITED_OVERRIDE.to_be();
    let mac = resolve(cfg, &target);
    words[OPTION_WORD] = u32::from(TARGET_MAC_OPTION.to_be()) | u32::from(mac[0]) << 16;
    words[OPTION_WORD + 1] = u32::from(mac[1]) | u32::from(mac[2]) << 16;

    // SAFETY: the helper reads the `CHECKSUMMED_LEN` bytes that were just written. The null buffer has length 0.
    let sum = unsafe { bpf_csum_diff(core::ptr::null_mut(), 0, words.as_mut_ptr(), CHECKSUMMED_LEN, 0) } as u32;
    let checksum = !fold16(u64::from(sum));
    words[TYPE_AND_CHECKSUM_WORD] |= u32::from(u16::from_be(checksum)).to_be();

    // Replace the pseudo header with the real one.
    words[wire::IPV6_VERSION_WORD] = wire::IPV6_VERSION.to_be();
    words[wire::IPV6_LENGTH_WORD] = (ADVERTISEMENT_LEN << 16 | ICMPV6 << 8 | HOP_LIMIT).to_be();

    // No offloaded checksum is pending that could corrupt the answer: kernel sockets sum ICMPv6 themselves.
    // SAFETY: `skb` is this run's context. The helper may move the packet, and no pointer into it is held.
    if skb.len() != ADVERTISEMENT_FRAME_LEN
        && unsafe { bpf_skb_change_tail(skb.raw(), ADVERTISEMENT_FRAME_LEN, 0) } != 0
    {
        return SHOT;
    }
    if !skb.store(wire::ETH_LEN, words) || !skb.set_macs(&endpoint.mac, &cfg.mac) {
        return SHOT;
    }
    count(C_NEIGHBOUR);
    skb.return_to_sender()
}
