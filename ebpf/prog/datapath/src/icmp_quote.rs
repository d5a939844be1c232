//! Reads and rewrites the packet that an ICMP error quotes.
//!
//! An error carries the IP header and the first bytes of the packet that caused it (RFC 792, RFC 4443).
//! [`crate::icmp_error`] decides how to translate them; this module knows the offsets and the checksums.

use aya_ebpf::helpers::generated::{bpf_l3_csum_replace, bpf_l4_csum_replace};
use ebpf_abi::{Addr, Flow};

use crate::{
    nat::{addr_diff, fold32, pack_ports, word_diff},
    parse::{Packet, SCTP, TCP, UDP},
    scratch::Scratch,
    skb::Skb,
    wire,
};

/// Extension headers that a quoted packet may have.
const MAX_EXTENSIONS: u32 = 3;
/// An extension header's length counts in units of this many bytes, and excludes the first unit.
const EXTENSION_UNIT: u32 = 8;

// Byte offsets in an IPv4 header, an IPv6 header and an extension header.
const IPV4_VERSION_IHL: usize = 0;
const IPV4_FRAGMENT: usize = 6;
const IPV4_PROTOCOL: usize = 9;
const IPV6_NEXT_HEADER: usize = 6;
const EXTENSION_NEXT_HEADER: usize = 0;
const EXTENSION_LENGTH: usize = 1;
const EXTENSION_FRAGMENT: usize = 2;

// The extension headers that are skipped.
const HOP_BY_HOP: u8 = wire::HOP_BY_HOP as u8;
const ROUTING: u8 = wire::ROUTING as u8;
const FRAGMENT: u8 = wire::FRAGMENT as u8;
const DESTINATION_OPTIONS: u8 = wire::DESTINATION_OPTIONS as u8;

// Types of errors. ICMPv6 has "packet too big" and "time exceeded" between its two.
const UNREACHABLE: u8 = 3;
const TIME_EXCEEDED: u8 = 11;
const PARAMETER_PROBLEM: u8 = 12;
const UNREACHABLE_V6: u8 = 1;
const PARAMETER_PROBLEM_V6: u8 = 4;

/// Finds the quoted transport header behind options and extension headers. Returns `offset << 8 | protocol`, or 0 if
/// the quote has none.
#[inline(always)]
fn find_quoted_transport(skb: Skb, packet: &Packet) -> u32 {
    let mut offset = packet.l4 + wire::ICMP_LEN;
    // Ends with the last field that is read from any of the headers.
    let mut header = [0u8; IPV4_PROTOCOL + 1];
    if !skb.load(offset, &mut header) {
        return 0;
    }

    if !packet.v6 {
        // Require version 4, a header of 5 to 15 words, and zero in the 13 bits of the fragment offset.
        let has_transport = matches!(header[IPV4_VERSION_IHL], 0x45..=0x4f)
            && (header[IPV4_FRAGMENT] & 0x1f) | header[IPV4_FRAGMENT + 1] == 0;
        offset += u32::from(header[IPV4_VERSION_IHL] & 0x0f) * 4;
        return if has_transport {
            offset << 8 | u32::from(header[IPV4_PROTOCOL])
        } else {
            0
        };
    }

    let mut next = header[IPV6_NEXT_HEADER];
    offset += wire::IPV6_LEN;
    for _ in 0..MAX_EXTENSIONS {
        if !matches!(next, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION_OPTIONS) {
            break;
        }
        // Only a fragment with offset 0 (the field's upper 13 bits) has the transport header.
        if !skb.load(offset, &mut header)
            || (next == FRAGMENT && header[EXTENSION_FRAGMENT] | (header[EXTENSION_FRAGMENT + 1] & 0xf8) != 0)
        {
            return 0;
        }
        // This also holds for a fragment header, whose length byte is 0.
        offset += EXTENSION_UNIT + u32::from(header[EXTENSION_LENGTH]) * EXTENSION_UNIT;
        next = header[EXTENSION_NEXT_HEADER];
    }
    offset << 8 | u32::from(next)
}

/// Reads the quoted flow, as the error's sender saw it, into `scratch.quoted`, and the offset of its ports into
/// `scratch.quoted_ports`. Returns false unless the packet is an error that can be translated.
#[inline(never)]
pub(crate) fn read(skb: Skb, packet: &Packet, vni: u32, scratch: &mut Scratch) -> bool {
    let quoted = &mut scratch.quoted;
    let mut icmp_type = 0u8;
    let mut ports = [0u16; 2];
    let quote_offset = packet.l4 + wire::ICMP_LEN;
    if !skb.load(packet.l4, &mut icmp_type) {
        return false;
    }

    if packet.v6 {
        if !matches!(icmp_type, UNREACHABLE_V6..=PARAMETER_PROBLEM_V6)
            || !skb.load(quote_offset + wire::IPV6_SOURCE_OFFSET, &mut quoted.saddr)
            || !skb.load(quote_offset + wire::IPV6_DESTINATION_OFFSET, &mut quoted.daddr)
        {
            return false;
        }
    } else {
        let mut addrs = [0u32; 2];
        if !matches!(icmp_type, UNREACHABLE | TIME_EXCEEDED | PARAMETER_PROBLEM)
            || !skb.load(quote_offset + wire::IPV4_SOURCE_OFFSET, &mut addrs)
        {
            return false;
        }
        quoted.saddr = Addr::v4_word(addrs[0]);
        quoted.daddr = Addr::v4_word(addrs[1]);
    }

    let offset_and_proto = find_quoted_transport(skb, packet);
    let proto = offset_and_proto & 0xff;
    scratch.quoted_ports = offset_and_proto >> 8;
    if !skb.load(scratch.quoted_ports, &mut ports) {
        return false;
    }
    (quoted.sport, quoted.dport) = (ports[0], ports[1]);
    quoted.net_proto = ebpf_abi::net_proto(vni, proto);
    proto == TCP || proto == UDP || proto == SCTP
}

/// Rewrites the error's addresses to those of `scratch.outer`, and the quoted flow to `inner`.
///
/// [`read`] must have filled `scratch`. Returns false on failure, which may leave the packet partly rewritten.
#[inline(never)]
pub(crate) fn rewrite(skb: Skb, packet: &Packet, scratch: &Scratch, inner: &Flow) -> bool {
    let quoted = &scratch.quoted;
    let outer = &scratch.outer;
    let quote_offset = packet.l4 + wire::ICMP_LEN;
    let ports_diff = || {
        word_diff(
            pack_ports(quoted.sport, quoted.dport),
            pack_ports(inner.sport, inner.dport),
        )
    };
    if !skb.store(scratch.quoted_ports, &[inner.sport, inner.dport]) {
        return false;
    }

    // With 0 as the old value and the field size, the checksum helpers take the new value as a difference.
    // SAFETY: `skb` is this run's context, the helpers check the offsets, and no pointer into the packet is held.
    unsafe {
        let update_icmp_checksum =
            |diff| bpf_l4_csum_replace(skb.raw(), packet.l4 + wire::ICMP_CHECKSUM_OFFSET, 0, fold32(diff), 0) == 0;
        if packet.v6 {
            // ICMPv6 sums its pseudo header, the quoted header and the ports; nothing else has a checksum.
            update_icmp_checksum(ports_diff())
                && update_icmp_checksum(addrs_diff(true, &packet.flow, outer))
                && update_icmp_checksum(addrs_diff(true, quoted, inner))
                && skb.store(wire::ETH_LEN + wire::IPV6_SOURCE_OFFSET, &outer.saddr)
                && skb.store(wire::ETH_LEN + wire::IPV6_DESTINATION_OFFSET, &outer.daddr)
                && skb.store(quote_offset + wire::IPV6_SOURCE_OFFSET, &inner.saddr)
                && skb.store(quote_offset + wire::IPV6_DESTINATION_OFFSET, &inner.daddr)
        } else {
            // Each IPv4 header checksum cancels its address change, so only the ports affect the ICMP checksum.
            const CHECKSUM: u32 = wire::IPV4_CHECKSUM_OFFSET;
            update_icmp_checksum(ports_diff())
                && bpf_l3_csum_replace(
                    skb.raw(),
                    wire::ETH_LEN + CHECKSUM,
                    0,
                    fold32(addrs_diff(false, &packet.flow, outer)),
                    0,
                ) == 0
                && bpf_l3_csum_replace(
                    skb.raw(),
                    quote_offset + CHECKSUM,
                    0,
                    fold32(addrs_diff(false, quoted, inner)),
                    0,
                ) == 0
                && skb.store(
                    wire::ETH_LEN + wire::IPV4_SOURCE_OFFSET,
                    &[
                        outer.saddr.w[wire::MAPPED_IPV4_WORD],
                        outer.daddr.w[wire::MAPPED_IPV4_WORD],
                    ],
                )
                && skb.store(
                    quote_offset + wire::IPV4_SOURCE_OFFSET,
                    &[
                        inner.saddr.w[wire::MAPPED_IPV4_WORD],
                        inner.daddr.w[wire::MAPPED_IPV4_WORD],
                    ],
                )
        }
    }
}

/// Returns the checksum difference for changing both addresses of a flow.
#[inline(always)]
fn addrs_diff(v6: bool, old: &Flow, new: &Flow) -> u64 {
    addr_diff(v6, &old.saddr, &new.saddr) + addr_diff(v6, &old.daddr, &new.daddr)
}
