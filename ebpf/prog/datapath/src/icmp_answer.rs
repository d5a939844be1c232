//! Turns a packet into an ICMP error (RFC 792, RFC 4443) or an echo reply for its sender.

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
};

/// Type and code, IPv4 in the high half and IPv6 in the low one.
const PORT: u32 = 0x0303_0104;
const HOST: u32 = 0x0301_0103;
const TOO_BIG: u32 = 0x0304_0200;

/// Bytes cut from the front of an answer. A packet from a local socket has a pending checksum at an offset that is
/// wrong for the answer. The kernel forgets it once that offset is cut off (`__skb_postpull_rcsum`). The offset is at
/// most what `Skb::at_l4` reaches.
const CUT: u32 = 512;
const TTL: u32 = 64;

/// "Fragmentation needed" or "packet too big".
#[inline(always)]
pub(crate) fn too_big(skb: Skb, p: &Packet, mtu: u32) -> i32 {
    say(skb, p, TOO_BIG, mtu.to_be())
}

/// Like [`too_big`], but the caller sends the error.
#[inline(always)]
pub(crate) fn make_too_big(skb: Skb, v6: bool, mtu: u32) -> bool {
    make_error(skb, v6, TOO_BIG, mtu.to_be())
}

/// "Port unreachable": what a TCP or UDP socket reports as "connection refused".
#[inline(always)]
pub(crate) fn refuse(skb: Skb, p: &Packet) -> i32 {
    count(C_REFUSED);
    say(skb, p, PORT, 0)
}

/// "Host unreachable".
#[inline(always)]
pub(crate) fn unreachable(skb: Skb, p: &Packet) -> i32 {
    say(skb, p, HOST, 0)
}

#[inline(always)]
fn say(skb: Skb, p: &Packet, kind: u32, rest: u32) -> i32 {
    if p.later || !make_error(skb, p.v6, kind, rest) {
        return SHOT;
    }
    skb.turn_back()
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

/// Replaces the packet with an error that quotes it, from its receiver to its sender.
#[inline(never)]
fn make_error(skb: Skb, v6: bool, kind: u32, rest: u32) -> bool {
    let Some(s) = scratch() else { return false };
    let e = &mut s.error;
    let longest = size_of_val(&e.quote) as u32;
    // Opaque and masked, so that the verifier of Linux 6.1 learns the range.
    let quoted = (core::hint::black_box((skb.len() - ETH as u32).min(longest) - 1) & (longest - 1)) + 1;
    // The checksum covers the whole buffer.
    e.quote = [0; 32];
    // SAFETY: the buffer is writable for `longest` bytes.
    if unsafe { bpf_skb_load_bytes(skb.raw().cast(), ETH as u32, e.quote.as_mut_ptr().cast(), quoted) } != 0 {
        return false;
    }
    e.icmp = [(if v6 { kind << 16 } else { kind & 0xffff_0000 }).to_be(), rest];
    if v6 {
        finish_ipv6(e, 8 + quoted);
    } else {
        finish_ipv4(e, 8 + quoted);
    }
    let start = (&raw const *e).cast::<u8>();
    let (start, len) = if v6 {
        (start, 48 + quoted)
    } else {
        (start.wrapping_add(20), 28 + quoted)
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
fn finish_ipv4(e: &mut IcmpError, len: u32) {
    let (first, third) = ((0x4500_0000 | (20 + len)).to_be(), (TTL << 24 | ICMP << 16).to_be());
    e.ip = [0, 0, 0, 0, 0, first, 0, third, e.quote[4], e.quote[3]];
    e.ip[7] |= checksum_word(sum(&e.ip, 0));
    // The finished IP header sums to zero.
    e.icmp[0] |= checksum_word(sum(e, 0));
}

#[inline(always)]
fn finish_ipv6(e: &mut IcmpError, len: u32) {
    for i in 0..4 {
        e.ip[2 + i] = e.quote[6 + i];
        e.ip[6 + i] = e.quote[2 + i];
    }
    // The pseudo header (RFC 8200 8.1) is the IPv6 header with the length and the protocol alone in its first words.
    (e.ip[0], e.ip[1]) = (len.to_be(), ICMPV6.to_be());
    e.icmp[0] |= checksum_word(sum(e, 0));
    (e.ip[0], e.ip[1]) = (0x6000_0000_u32.to_be(), (len << 16 | ICMPV6 << 8 | TTL).to_be());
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
pub(crate) fn echo(skb: Skb, p: &Packet) -> i32 {
    if !swap_macs(skb) {
        return SHOT;
    }
    let (ends, old, new) = if p.v6 { (22, 128_u16, 129_u16) } else { (26, 8, 0) };
    let stored = if p.v6 {
        let swapped = [p.flow.daddr, p.flow.saddr];
        skb.store(ends, &swapped)
    } else {
        let swapped = [p.flow.daddr.w[3], p.flow.saddr.w[3]];
        skb.store(ends, &swapped)
    };
    // SAFETY: helper call.
    let check = unsafe {
        bpf_l4_csum_replace(
            skb.raw(),
            p.l4 + 2,
            u64::from((old << 8).to_be()),
            u64::from((new << 8).to_be()),
            2,
        )
    };
    if !stored || check != 0 || !skb.store(p.l4, &(new as u8)) {
        return SHOT;
    }
    count(C_VIP_PING);
    skb.turn_back()
}
