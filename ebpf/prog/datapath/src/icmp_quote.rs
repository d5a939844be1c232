//! Reads and rewrites the packet that an ICMP error quotes.

use aya_ebpf::helpers::generated::{bpf_l3_csum_replace, bpf_l4_csum_replace};
use ebpf_abi::{Addr, Flow};

use crate::{
    maps::Scratch,
    nat::{addr_diff, fold32, pair, word_diff},
    parse::{Packet, SCTP, TCP, UDP},
    skb::Skb,
};

/// Bytes of an ICMP header. The quoted packet follows it.
const ICMP_HEADER: u32 = 8;
/// Extension headers that a quoted packet may have.
const MAX_EXTENSIONS: u32 = 3;

/// Finds the quoted transport header behind options and extension headers. Returns `offset << 8 | protocol`, or 0 if
/// the quote has none.
#[inline(always)]
fn transport(skb: Skb, p: &Packet) -> u32 {
    let mut at = p.l4 + ICMP_HEADER;
    let mut h = [0u8; 10];
    if !skb.load(at, &mut h) {
        return 0;
    }
    if !p.v6 {
        let first = matches!(h[0], 0x45..=0x4f) && h[6] & 0x1f | h[7] == 0;
        at += u32::from(h[0] & 15) * 4;
        return if first { at << 8 | u32::from(h[9]) } else { 0 };
    }
    let mut next = h[6];
    at += 40;
    for _ in 0..MAX_EXTENSIONS {
        // Hop-by-hop, routing, fragment, destination options. A fragment header's length byte is 0.
        if !matches!(next, 0 | 43 | 44 | 60) {
            break;
        }
        if !skb.load(at, &mut h) || next == 44 && h[2] | h[3] & 0xf8 != 0 {
            return 0;
        }
        at += 8 + u32::from(h[1]) * 8;
        next = h[0];
    }
    at << 8 | u32::from(next)
}

/// Reads the quoted flow as the error's sender saw it into `s.quoted`. Returns false unless the packet is an error
/// that can be translated.
#[inline(never)]
pub(crate) fn read(skb: Skb, p: &Packet, vni: u32, s: &mut Scratch) -> bool {
    let q = &mut s.quoted;
    let mut kind = 0u8;
    let mut ports = [0u16; 2];
    let quote = p.l4 + ICMP_HEADER;
    if !skb.load(p.l4, &mut kind) {
        return false;
    }
    if p.v6 {
        if !matches!(kind, 1..=4) || !skb.load(quote + 8, &mut q.saddr) || !skb.load(quote + 24, &mut q.daddr) {
            return false;
        }
    } else {
        let mut ends = [0u32; 2];
        // Destination unreachable, time exceeded, parameter problem.
        if !matches!(kind, 3 | 11 | 12) || !skb.load(quote + 12, &mut ends) {
            return false;
        }
        q.saddr = Addr::v4_word(ends[0]);
        q.daddr = Addr::v4_word(ends[1]);
    }
    let found = transport(skb, p);
    let proto = found & 0xff;
    s.quoted_ports = found >> 8;
    if !skb.load(s.quoted_ports, &mut ports) {
        return false;
    }
    (q.sport, q.dport) = (ports[0], ports[1]);
    q.net_proto = vni << 8 | proto;
    proto == TCP || proto == UDP || proto == SCTP
}

/// Rewrites the error's addresses to those of `s.outer`, and the quoted flow to `inner`. Follows [`read`].
#[inline(never)]
pub(crate) fn rewrite(skb: Skb, p: &Packet, s: &Scratch, inner: &Flow) -> bool {
    let (q, outer) = (&s.quoted, &s.outer);
    let quote = p.l4 + ICMP_HEADER;
    let ports = || word_diff(pair(q.sport, q.dport), pair(inner.sport, inner.dport));
    if !skb.store(s.quoted_ports, &[inner.sport, inner.dport]) {
        return false;
    }
    // SAFETY: helper calls on the packet at hand.
    unsafe {
        let update = |diff| bpf_l4_csum_replace(skb.raw(), p.l4 + 2, 0, fold32(diff), 0) == 0;
        if p.v6 {
            // ICMPv6 sums its pseudo header, the quoted header and the ports; nothing else has a checksum.
            update(ports())
                && update(ends_diff(true, &p.flow, outer))
                && update(ends_diff(true, q, inner))
                && skb.store(22, &outer.saddr)
                && skb.store(38, &outer.daddr)
                && skb.store(quote + 8, &inner.saddr)
                && skb.store(quote + 24, &inner.daddr)
        } else {
            // Each IPv4 header checksum cancels its address change, so only the ports affect the ICMP checksum.
            update(ports())
                && bpf_l3_csum_replace(skb.raw(), 24, 0, fold32(ends_diff(false, &p.flow, outer)), 0) == 0
                && bpf_l3_csum_replace(skb.raw(), quote + 10, 0, fold32(ends_diff(false, q, inner)), 0) == 0
                && skb.store(26, &[outer.saddr.w[3], outer.daddr.w[3]])
                && skb.store(quote + 12, &[inner.saddr.w[3], inner.daddr.w[3]])
        }
    }
}

#[inline(always)]
fn ends_diff(v6: bool, old: &Flow, new: &Flow) -> u64 {
    addr_diff(v6, &old.saddr, &new.saddr) + addr_diff(v6, &old.daddr, &new.daddr)
}
