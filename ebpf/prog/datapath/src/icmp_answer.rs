//! Turns a packet into an ICMP error (RFC 792, RFC 4443) or an echo reply for its sender.
//!
//! A tc program cannot allocate a packet, so the answer overwrites the packet that caused it. An `i32` result
//! is the tc verdict that sends the answer, or drops the packet if none could be built.

use aya_ebpf::{
    bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
    helpers::generated::{
        bpf_csum_diff, bpf_l4_csum_replace, bpf_skb_adjust_room, bpf_skb_change_tail, bpf_skb_load_bytes,
    },
};
use ebpf_abi::{C_REFUSED, C_VIP_PING};

use crate::{
    counters::count,
    maps::{IcmpError, scratch},
    nat::fold16,
    parse::{ICMP, ICMPV6, Packet},
    skb::{ETH, SHOT, Skb},
    wire,
};

/// Type and code, IPv4 in the high half and IPv6 in the low one.
const PORT_UNREACHABLE: u32 = 0x0303_0104;
const HOST_UNREACHABLE: u32 = 0x0301_0103;
const TOO_BIG: u32 = 0x0304_0200;

/// Bytes cut from the front of an answer. A packet from a local socket has a pending checksum at an offset that is
/// wrong for the answer. The kernel forgets it once that offset is cut off (`__skb_postpull_rcsum`). The offset is at
/// most what `Skb::at_l4` reaches.
const CUT: u32 = 512;
const TTL: u32 = 64;

/// Answers with "fragmentation needed" or "packet too big".
#[inline(always)]
pub(crate) fn too_big(skb: Skb, packet: &Packet, mtu: u32) -> i32 {
    send_error(skb, packet, TOO_BIG, mtu.to_be())
}

/// Like [`too_big`], but the caller sends the error.
#[inline(always)]
pub(crate) fn make_too_big(skb: Skb, v6: bool, mtu: u32) -> bool {
    make_error(skb, v6, TOO_BIG, mtu.to_be())
}

/// Answers with "port unreachable", which a TCP or UDP socket reports as "connection refused".
#[inline(always)]
pub(crate) fn refuse(skb: Skb, packet: &Packet) -> i32 {
    count(C_REFUSED);
    send_error(skb, packet, PORT_UNREACHABLE, 0)
}

/// Answers with "host unreachable".
#[inline(always)]
pub(crate) fn unreachable(skb: Skb, packet: &Packet) -> i32 {
    send_error(skb, packet, HOST_UNREACHABLE, 0)
}

#[inline(always)]
fn send_error(skb: Skb, packet: &Packet, type_and_code: u32, rest_of_header: u32) -> i32 {
    if packet.is_later_fragment || !make_error(skb, packet.v6, type_and_code, rest_of_header) {
        return SHOT;
    }
    skb.return_to_sender()
}

/// One's complement sum of words, folded.
#[inline(always)]
fn sum<T>(words: &T, seed: u32) -> u32 {
    // SAFETY: readable for its size, which is a multiple of four.
    unsafe {
        bpf_csum_diff(
            core::ptr::null_mut(),
            0,
            (words as *const T).cast_mut().cast(),
            size_of::<T>() as u32,
            seed,
        ) as u32
    }
}

/// Replaces the packet with an error that quotes it, from its receiver to its sender. Returns false on
/// failure.
#[inline(never)]
fn make_error(skb: Skb, v6: bool, type_and_code: u32, rest_of_header: u32) -> bool {
    let Some(scratch) = scratch() else { return false };
    let error = &mut scratch.error;
    let max_quoted_len = size_of_val(&error.quote) as u32;
    // Opaque and masked, so that the verifier of Linux 6.1 learns the range.
    let quoted_len =
        (core::hint::black_box((skb.len() - ETH as u32).min(max_quoted_len) - 1) & (max_quoted_len - 1)) + 1;
    // The checksum covers the whole buffer.
    error.quote = [0; 32];
    // SAFETY: the buffer is writable for `max_quoted_len` bytes.
    if unsafe {
        bpf_skb_load_bytes(
            skb.raw().cast(),
            ETH as u32,
            error.quote.as_mut_ptr().cast(),
            quoted_len,
        )
    } != 0
    {
        return false;
    }

    error.icmp = [
        (if v6 {
            type_and_code << 16
        } else {
            type_and_code & 0xffff_0000
        })
        .to_be(),
        rest_of_header,
    ];
    if v6 {
        finish_ipv6(error, wire::ICMP_LEN + quoted_len);
    } else {
        finish_ipv4(error, wire::ICMP_LEN + quoted_len);
    }

    let start = (&raw const *error).cast::<u8>();
    let (start, len) = if v6 {
        (start, wire::IPV6_LEN + wire::ICMP_LEN + quoted_len)
    } else {
        (
            start.wrapping_add((wire::IPV6_LEN - wire::IPV4_LEN) as usize),
            wire::IPV4_LEN + wire::ICMP_LEN + quoted_len,
        )
    };
    swap_macs(skb) && resize(skb, ETH as u32 + len) && skb.store_from(ETH as u32, start, len)
}

/// A checksum as the second half of a word.
#[inline(always)]
fn checksum_word(sum: u32) -> u32 {
    u32::from(u16::from_be(!fold16(u64::from(sum)))).to_be()
}

/// Writes the IP header and the checksums of a message of `len` bytes.
#[inline(always)]
fn finish_ipv4(error: &mut IcmpError, len: u32) {
    let first = (wire::IPV4_VERSION_IHL | (wire::IPV4_LEN + len)).to_be();
    let third = (TTL << 24 | ICMP << 16).to_be();
    // The header takes the last five words. Its addresses are the quoted ones, swapped.
    error.ip = [0, 0, 0, 0, 0, first, 0, third, error.quote[4], error.quote[3]];
    error.ip[7] |= checksum_word(sum(&error.ip, 0));
    // The finished IP header sums to zero.
    error.icmp[0] |= checksum_word(sum(error, 0));
}

/// Like [`finish_ipv4`], for IPv6.
#[inline(always)]
fn finish_ipv6(error: &mut IcmpError, len: u32) {
    // Swap the quoted source (words 2 to 5) and destination (words 6 to 9).
    for i in 0..4 {
        error.ip[2 + i] = error.quote[6 + i];
        error.ip[6 + i] = error.quote[2 + i];
    }

    // The pseudo header (RFC 8200 8.1) is the IPv6 header with the length and the protocol alone in its first words.
    error.ip[0] = len.to_be();
    error.ip[1] = ICMPV6.to_be();
    error.icmp[0] |= checksum_word(sum(error, 0));
    error.ip[0] = wire::IPV6_VERSION.to_be();
    error.ip[1] = (len << 16 | ICMPV6 << 8 | TTL).to_be();
}

#[inline(always)]
fn swap_macs(skb: Skb) -> bool {
    match (skb.src_mac(), skb.dst_mac()) {
        (Some(dst), Some(src)) => skb.set_macs(&dst, &src),
        _ => false,
    }
}

/// Makes the frame `len` bytes long. Only its Ethernet header is kept.
#[inline(always)]
fn resize(skb: Skb, len: u32) -> bool {
    // SAFETY: helper calls.
    unsafe {
        // This fails for a tunnel packet that came over a veth. The next call then does all the work.
        bpf_skb_change_tail(skb.raw(), len + CUT, 0);
        bpf_skb_adjust_room(skb.raw(), len as i32 - skb.len() as i32, BPF_ADJ_ROOM_MAC, 0) == 0
            || bpf_skb_change_tail(skb.raw(), len, 0) == 0
    }
}

/// Answers an echo request in place. Swapping the ends changes no checksum.
#[inline(never)]
pub(crate) fn echo(skb: Skb, packet: &Packet) -> i32 {
    if !swap_macs(skb) {
        return SHOT;
    }

    let (addrs_offset, request_type, reply_type) = if packet.v6 {
        (
            wire::ETH_LEN + wire::IPV6_SOURCE_OFFSET,
            wire::ICMPV6_ECHO_REQUEST as u16,
            wire::ICMPV6_ECHO_REPLY as u16,
        )
    } else {
        (
            wire::ETH_LEN + wire::IPV4_SOURCE_OFFSET,
            wire::ICMP_ECHO_REQUEST as u16,
            wire::ICMP_ECHO_REPLY as u16,
        )
    };
    let stored = if packet.v6 {
        let swapped = [packet.flow.daddr, packet.flow.saddr];
        skb.store(addrs_offset, &swapped)
    } else {
        let swapped = [packet.flow.daddr.w[3], packet.flow.saddr.w[3]];
        skb.store(addrs_offset, &swapped)
    };

    // SAFETY: helper call.
    let checksum_result = unsafe {
        bpf_l4_csum_replace(
            skb.raw(),
            packet.l4 + wire::ICMP_CHECKSUM_OFFSET,
            u64::from((request_type << 8).to_be()),
            u64::from((reply_type << 8).to_be()),
            2,
        )
    };
    if !stored || checksum_result != 0 || !skb.store(packet.l4, &(reply_type as u8)) {
        return SHOT;
    }

    count(C_VIP_PING);
    skb.return_to_sender()
}
