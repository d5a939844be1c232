//! Reads and rewrites the packet that an ICMP error quotes.
//!
//! An error carries the IP header and the first bytes of the packet that caused it (RFC 792, RFC 4443).
//! [`crate::icmp_error`] decides how to translate them; this module knows the offsets and the checksums.

use aya_ebpf::helpers::generated::{bpf_l3_csum_replace, bpf_l4_csum_replace};
use ebpf_abi::{Addr, Flow};

use crate::{
    maps::Scratch,
    nat::{addr_diff, fold32, pack_ports, word_diff},
    parse::{Packet, SCTP, TCP, UDP},
    skb::Skb,
    wire,
};

/// Bytes of an ICMP header. The quoted packet follows it.
const ICMP_HEADER: u32 = 8;
/// Extension headers that a quoted packet may have.
const MAX_EXTENSIONS: u32 = 3;

/// Finds the quoted transport header behind options and extension headers. Returns `offset << 8 | protocol`, or 0 if
/// the quote has none.
#[inline(always)]
fn find_quoted_transport(skb: Skb, packet: &Packet) -> u32 {
    let mut offset = packet.l4 + ICMP_HEADER;
    let mut header = [0u8; 10];
    if !skb.load(offset, &mut header) {
        return 0;
    }

    if !packet.v6 {
        // Byte 0 has version and header length, bytes 6 and 7 the fragment offset, and byte 9 the protocol.
        let is_first_fragment = matches!(header[0], 0x45..=0x4f) && header[6] & 0x1f | header[7] == 0;
        offset += u32::from(header[0] & 15) * 4;
        return if is_first_fragment {
            offset << 8 | u32::from(header[9])
        } else {
            0
        };
    }

    let mut next = header[6];
    offset += wire::IPV6_LEN;
    for _ in 0..MAX_EXTENSIONS {
        // Hop-by-hop, routing, fragment, destination options. A fragment header's length byte is 0.
        if !matches!(next, 0 | 43 | 44 | 60) {
            break;
        }
        // Only a fragment with offset 0 has the transport header.
        if !skb.load(offset, &mut header) || next == wire::FRAGMENT as u8 && header[2] | header[3] & 0xf8 != 0 {
            return 0;
        }
        offset += 8 + u32::from(header[1]) * 8;
        next = header[0];
    }
    offset << 8 | u32::from(next)
}

/// Reads the quoted flow as the error's sender saw it into `scratch.quoted`. Returns false unless the packet is an
/// error that can be translated.
#[inline(never)]
pub(crate) fn read(skb: Skb, packet: &Packet, vni: u32, scratch: &mut Scratch) -> bool {
    let quoted = &mut scratch.quoted;
    let mut icmp_type = 0u8;
    let mut ports = [0u16; 2];
    let quote_offset = packet.l4 + ICMP_HEADER;
    if !skb.load(packet.l4, &mut icmp_type) {
        return false;
    }

    if packet.v6 {
        // Destination unreachable, packet too big, time exceeded, parameter problem.
        if !matches!(icmp_type, 1..=4)
            || !skb.load(quote_offset + wire::IPV6_SOURCE_OFFSET, &mut quoted.saddr)
            || !skb.load(quote_offset + wire::IPV6_DESTINATION_OFFSET, &mut quoted.daddr)
        {
            return false;
        }
    } else {
        let mut addrs = [0u32; 2];
        // Destination unreachable, time exceeded, parameter problem.
        if !matches!(icmp_type, 3 | 11 | 12) || !skb.load(quote_offset + wire::IPV4_SOURCE_OFFSET, &mut addrs) {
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

/// Rewrites the error's addresses to those of `scratch.outer`, and the quoted flow to `inner`. Follows [`read`].
#[inline(never)]
pub(crate) fn rewrite(skb: Skb, packet: &Packet, scratch: &Scratch, inner: &Flow) -> bool {
    let quoted = &scratch.quoted;
    let outer = &scratch.outer;
    let quote_offset = packet.l4 + ICMP_HEADER;
    let ports_diff = || {
        word_diff(
            pack_ports(quoted.sport, quoted.dport),
            pack_ports(inner.sport, inner.dport),
        )
    };
    if !skb.store(scratch.quoted_ports, &[inner.sport, inner.dport]) {
        return false;
    }

    // SAFETY: helper calls on the packet at hand.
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
                    &[outer.saddr.w[3], outer.daddr.w[3]],
                )
                && skb.store(
                    quote_offset + wire::IPV4_SOURCE_OFFSET,
                    &[inner.saddr.w[3], inner.daddr.w[3]],
                )
        }
    }
}

/// Returns the checksum difference for changing both addresses of a flow.
#[inline(always)]
fn addrs_diff(v6: bool, old: &Flow, new: &Flow) -> u64 {
    addr_diff(v6, &old.saddr, &new.saddr) + addr_diff(v6, &old.daddr, &new.daddr)
}
