//! Parses IPv4 and IPv6 headers into one structure: addresses, ports, fragments, options.
//!
//! Every hook begins with [`parse`]. [`fragments`] finds the ports of a fragment that has none.

use core::mem::MaybeUninit;

use ebpf_abi::Addr;

pub(crate) use crate::headers::{Packet, V6};
use crate::{
    fragments, scratch,
    skb::{ETH, GSO_BY_FRAGS, MAX_L4_OFFSET, Skb},
    wire,
};

pub(crate) const TCP: u32 = 6;
pub(crate) const UDP: u32 = 17;
pub(crate) const SCTP: u32 = 132;
pub(crate) const ICMP: u32 = 1;
pub(crate) const ICMPV6: u32 = 58;

/// TCP flags.
const FIN: u8 = 1;
const SYN: u16 = 2;
const ACK: u16 = 0x10;
pub(crate) const RST: u8 = 4;

/// Ethernet protocols, as on the wire.
pub(crate) const IPV4: u16 = 0x0800_u16.to_be();
pub(crate) const IPV6: u16 = 0x86dd_u16.to_be();
/// Ethernet protocol of ARP, as on the wire.
pub(crate) const ARP: u16 = 0x0806_u16.to_be();

/// Bytes of the usual headers: Ethernet, IPv6, TCP without options.
const USUAL_HEADERS_LEN: usize = ETH + (wire::IPV6_LEN + wire::TCP_LEN) as usize;
/// A packet with more IPv6 extension headers than this is treated as having no ports.
const MAX_EXTENSIONS: u32 = 6;

/// What kind of packet the parser has found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parsed {
    /// TCP, UDP or SCTP with ports.
    Ports,
    /// ICMP or ICMPv6, the header at `l4`.
    Icmp,
    /// IP with unknown ports: another protocol, or a fragment whose first fragment was not seen.
    NoPorts,
    NotIp,
    /// A header is cut short or malformed.
    Truncated,
}

/// Whether two addresses are the same, without a call to memcmp.
#[inline(always)]
pub(crate) fn same_addr(a: &Addr, b: &Addr) -> bool {
    (a.w[0] ^ b.w[0]) | (a.w[1] ^ b.w[1]) | (a.w[2] ^ b.w[2]) | (a.w[3] ^ b.w[3]) == 0
}

/// The address of the packet's family out of a pair.
#[inline(always)]
pub(crate) fn addr_of_family(v6: bool, addr4: u32, addr6: &Addr) -> Addr {
    if v6 { *addr6 } else { Addr::v4_word(addr4) }
}

/// Reads the headers; `vni` goes into the flow.
#[inline(always)]
pub(crate) fn parse(skb: Skb, vni: u32, packet: &mut Packet) -> Parsed {
    let parsed = parse_at(skb, ETH, vni, packet);
    make_opaque(packet).map_or(Parsed::Truncated, |()| parsed)
}

/// Passes `packet` through a map, so that the verifier forgets its values. Linux 6.1 would otherwise check the
/// rest of the program anew for each way through the parser.
#[inline(always)]
fn make_opaque(packet: &mut Packet) -> Option<()> {
    const { assert!(size_of::<Packet>() % 4 == 0 && align_of::<Packet>() == 4) };
    let words = (&raw mut *packet).cast::<MaybeUninit<u32>>();
    let buffer = scratch::parsed()?.as_ptr().cast::<MaybeUninit<u32>>();
    for word in 0..size_of::<Packet>() / 4 {
        // SAFETY: both have the size of a packet, and each word gets its own value back.
        unsafe {
            buffer.add(word).write_volatile(words.add(word).read());
            words.add(word).write(buffer.add(word).read_volatile());
        }
    }
    Some(())
}

/// Like [`parse`], with the IP header at offset `l3`: [`ETH`], or 0 on a device without Ethernet headers.
#[inline(always)]
pub(crate) fn parse_at(skb: Skb, l3: usize, vni: u32, packet: &mut Packet) -> Parsed {
    let linear = skb.linear();
    // Headers are read in place, so they must first be pulled into the buffer's linear part.
    // In a batch of SCTP packets, a pull would cut into the first chunk.
    if linear < USUAL_HEADERS_LEN && (linear as u32) < skb.len() && skb.gso_size() != GSO_BY_FRAGS {
        let pull_len = if skb.len() < USUAL_HEADERS_LEN as u32 {
            skb.len()
        } else {
            USUAL_HEADERS_LEN as u32
        };
        if !skb.pull(pull_len) {
            return Parsed::Truncated;
        }
    }

    let Some(ethertype) = skb.at::<u16>(wire::ETHERTYPE_OFFSET) else {
        return Parsed::Truncated;
    };
    // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
    packet.ethertype = if l3 == 0 {
        skb.protocol() as u16
    } else {
        unsafe { *ethertype }
    };

    let proto;
    let fragment_id;
    if packet.ethertype == IPV4 {
        let Some(ip) = skb.at::<[u32; wire::IPV4_WORDS]>(l3) else {
            return Parsed::Truncated;
        };
        // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
        let (version_word, fragment_word, protocol_word, saddr, daddr) =
            unsafe { ((*ip)[0], (*ip)[1], (*ip)[2], (*ip)[3], (*ip)[4]) };
        let header_len = (u32::from_be(version_word) >> 24 & 15) * 4;
        if header_len < wire::IPV4_LEN {
            return Parsed::Truncated;
        }

        packet.v6 = false;
        packet.l4 = l3 as u32 + header_len;
        proto = u32::from_be(protocol_word) >> 16 & 0xff;
        packet.flow.saddr = Addr::v4_word(saddr);
        packet.flow.daddr = Addr::v4_word(daddr);

        let fragment_word = u32::from_be(fragment_word);
        packet.dont_fragment = fragment_word & wire::IPV4_DONT_FRAGMENT != 0;
        packet.is_later_fragment = fragment_word & wire::IPV4_FRAGMENT_OFFSET_MASK != 0;
        fragment_id = if fragment_word & wire::IPV4_FRAGMENT_MASK != 0 {
            Some(fragment_word >> 16)
        } else {
            None
        };
    } else if packet.ethertype == IPV6 {
        let Some(ip) = skb.at::<[u32; wire::IPV6_WORDS]>(l3) else {
            return Parsed::Truncated;
        };
        // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
        let ip = unsafe { &*ip };
        packet.v6 = true;
        packet.dont_fragment = true;
        packet.is_later_fragment = false;
        const SOURCE: usize = wire::IPV6_SOURCE_WORD;
        const DESTINATION: usize = wire::IPV6_DESTINATION_WORD;
        packet.flow.saddr = Addr {
            w: [ip[SOURCE], ip[SOURCE + 1], ip[SOURCE + 2], ip[SOURCE + 3]],
        };
        packet.flow.daddr = Addr {
            w: [
                ip[DESTINATION],
                ip[DESTINATION + 1],
                ip[DESTINATION + 2],
                ip[DESTINATION + 3],
            ],
        };

        let next = u32::from_be(ip[wire::IPV6_LENGTH_WORD]) >> 8 & 0xff;
        packet.l4 = l3 as u32 + wire::IPV6_LEN;
        if next == TCP || next == UDP || next == ICMPV6 {
            proto = next;
            fragment_id = None;
        } else {
            let mut walk = ExtensionWalk {
                next,
                l4: packet.l4,
                id: 0,
                fragmented: 0,
                is_later_fragment: 0,
            };
            if !skip_extensions(skb, &mut walk) {
                packet.flow.net_proto = ebpf_abi::net_proto(vni, walk.next);
                return Parsed::NoPorts;
            }
            packet.l4 = walk.l4;
            packet.is_later_fragment = walk.is_later_fragment != 0;
            proto = walk.next;
            fragment_id = if walk.fragmented != 0 { Some(walk.id) } else { None };
        }
    } else {
        return Parsed::NotIp;
    }

    packet.flow.net_proto = ebpf_abi::net_proto(vni, proto);
    if proto != TCP && proto != UDP && proto != SCTP {
        let icmp = proto == if packet.v6 { ICMPV6 } else { ICMP };
        return if icmp && !packet.is_later_fragment {
            Parsed::Icmp
        } else {
            Parsed::NoPorts
        };
    }

    if let Some(id) = fragment_id {
        if packet.is_later_fragment {
            return if fragments::recall_ports(skb, packet, id, l3 as u32) {
                Parsed::Ports
            } else {
                Parsed::NoPorts
            };
        }
    }

    if !transport(skb, packet, proto) {
        // Options or extension headers pushed the transport header out of the linear part.
        let pull_len = if skb.len() < packet.l4 + wire::TCP_LEN {
            skb.len()
        } else {
            packet.l4 + wire::TCP_LEN
        };
        if !skb.pull(pull_len) || !transport(skb, packet, proto) {
            return Parsed::Truncated;
        }
    }
    if let Some(id) = fragment_id {
        fragments::remember_ports(packet, id);
    }
    Parsed::Ports
}

/// Reads the ports and, for TCP, the flags. Returns false if the header is not in the packet's linear part.
#[inline(always)]
fn transport(skb: Skb, packet: &mut Packet, proto: u32) -> bool {
    if proto == TCP {
        let Some(l4) = skb.at_l4::<[u16; 10]>(packet.l4) else {
            return false;
        };
        // SAFETY: `Skb::at_l4` checked the bounds, and the packet has not moved since.
        let (sport, dport, flags) = unsafe { ((*l4)[0], (*l4)[1], (*l4)[6]) };
        (packet.flow.sport, packet.flow.dport) = (sport, dport);
        packet.syn = u16::from_be(flags) & (SYN | ACK) == SYN;
        packet.fin_or_rst = u16::from_be(flags) as u8 & (FIN | RST);
    } else {
        let Some(l4) = skb.at_l4::<[u16; 4]>(packet.l4) else {
            return false;
        };
        // SAFETY: `Skb::at_l4` checked the bounds, and the packet has not moved since.
        let (sport, dport) = unsafe { ((*l4)[0], (*l4)[1]) };
        (packet.flow.sport, packet.flow.dport) = (sport, dport);
        packet.syn = false;
    }
    true
}

/// State of the walk along extension headers.
struct ExtensionWalk {
    /// The type of the header at `l4`.
    next: u32,
    /// The offset of the first header that has not been skipped.
    l4: u32,
    /// The id from the fragment header, if there is one.
    id: u32,
    /// 1 if there is a fragment header, otherwise 0.
    fragmented: u32,
    /// 1 if that header's offset is not zero, otherwise 0.
    is_later_fragment: u32,
}

/// Skips IPv6 extension headers (RFC 8200 4). Returns false if no known transport header follows.
#[inline(never)]
fn skip_extensions(skb: Skb, walk: &mut ExtensionWalk) -> bool {
    let mut skipped = 0;
    while skipped < MAX_EXTENSIONS {
        skipped += 1;
        // Next header (1 byte) and length (1). A fragment header goes on with its offset (2) and id (4).
        let mut header = [0u8; 8];
        match walk.next {
            TCP | UDP | SCTP | ICMPV6 => return true,
            // The length is in units of 8 bytes, excluding the first.
            wire::HOP_BY_HOP | wire::ROUTING | wire::DESTINATION_OPTIONS => {
                if !skb.load(walk.l4, &mut header) {
                    return false;
                }
                walk.l4 += 8 + u32::from(header[1]) * 8;
            }
            wire::FRAGMENT => {
                if !skb.load(walk.l4, &mut header) {
                    return false;
                }
                walk.l4 += 8;
                walk.fragmented = 1;
                walk.id = u32::from_ne_bytes([header[4], header[5], header[6], header[7]]);
                if u16::from_be_bytes([header[2], header[3]]) & wire::IPV6_FRAGMENT_OFFSET_MASK != 0 {
                    walk.is_later_fragment = 1;
                    walk.next = u32::from(header[0]);
                    return true;
                }
            }
            _ => return false,
        }
        walk.next = u32::from(header[0]);
        // Beyond what `Skb::at_l4` reaches with a TCP header.
        if walk.l4 > MAX_L4_OFFSET as u32 - wire::TCP_LEN {
            return false;
        }
    }
    matches!(walk.next, TCP | UDP | SCTP | ICMPV6)
}
