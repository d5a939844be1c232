//! Parses IPv4 and IPv6 headers into one structure: addresses, ports, fragments, options.

use core::mem::MaybeUninit;

use ebpf_abi::{Addr, C_FRAGMENTS, D_FRAGMENT_ORDER, D_NO_TARGET, Flow, FragKey, FragVal, SvcKey};

use crate::{
    counters::count,
    maps::{FRAGMENTS, SERVICES, scratch},
    skb::{ETH, GSO_BY_FRAGS, Skb},
};

/// Marks IPv6 in a word whose low byte is the IP protocol.
pub(crate) const V6: u32 = 0x100;

pub(crate) const TCP: u32 = 6;
pub(crate) const UDP: u32 = 17;
pub(crate) const SCTP: u32 = 132;
pub(crate) const ICMP: u32 = 1;
pub(crate) const ICMPV6: u32 = 58;

/// TCP flags.
const FIN: u8 = 1;
pub(crate) const RST: u8 = 4;

/// Ethernet protocols, as on the wire.
pub(crate) const IPV4: u16 = 0x0800_u16.to_be();
pub(crate) const IPV6: u16 = 0x86dd_u16.to_be();
/// Ethernet protocol of ARP, as on the wire.
pub(crate) const ARP: u16 = 0x0806_u16.to_be();

/// Bytes of the usual headers: Ethernet, IPv6, TCP without options.
const HEADS: usize = ETH + 40 + 20;
/// A packet with more IPv6 extension headers than this is treated as having no ports.
const MAX_EXTENSIONS: u32 = 6;

#[derive(Clone, Copy, Default)]
pub(crate) struct Packet {
    /// Addresses, ports (0 where there are none), network and protocol.
    pub(crate) flow: Flow,
    /// Offset of the transport header.
    pub(crate) l4: u32,
    /// Ethernet protocol as on the wire.
    pub(crate) ethertype: u16,
    pub(crate) v6: bool,
    /// TCP with SYN and without ACK.
    pub(crate) syn: bool,
    /// The TCP flags FIN and RST.
    pub(crate) ends: u8,
    /// May not be fragmented on its way (IPv4 DF; IPv6 always).
    pub(crate) df: bool,
    /// Not the first fragment: has no transport header.
    pub(crate) later: bool,
    /// Older verifiers refuse to read padding.
    _padding: u8,
}

impl Packet {
    /// The drop counter for a packet to a service whose ports are unknown.
    #[inline(always)]
    pub(crate) fn why_no_ports(&self) -> u32 {
        if self.later { D_FRAGMENT_ORDER } else { D_NO_TARGET }
    }

    /// IP protocol.
    #[inline(always)]
    pub(crate) fn proto(&self) -> u32 {
        self.flow.net_proto & 0xff
    }

    /// The IP protocol, with bit 8 set for IPv6.
    #[inline(always)]
    pub(crate) fn kind(&self) -> u32 {
        self.proto() | if self.v6 { V6 } else { 0 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parsed {
    /// TCP, UDP or SCTP with ports.
    Ports,
    /// ICMP or ICMPv6, the header at `l4`.
    Icmp,
    /// IP with unknown ports: another protocol, or a fragment whose first fragment was not seen.
    Plain,
    NotIp,
    /// Truncated.
    Bad,
}

/// Whether two addresses are the same, without a call to memcmp.
#[inline(always)]
pub(crate) fn same(a: &Addr, b: &Addr) -> bool {
    (a.w[0] ^ b.w[0]) | (a.w[1] ^ b.w[1]) | (a.w[2] ^ b.w[2]) | (a.w[3] ^ b.w[3]) == 0
}

/// The address of the packet's family out of a pair.
#[inline(always)]
pub(crate) fn of_family(v6: bool, addr4: u32, addr6: &Addr) -> Addr {
    if v6 { *addr6 } else { Addr::v4_word(addr4) }
}

/// Reads the headers; `vni` goes into the flow.
#[inline(always)]
pub(crate) fn parse(skb: Skb, vni: u32, p: &mut Packet) -> Parsed {
    let parsed = parse_at(skb, ETH, vni, p);
    make_opaque(p).map_or(Parsed::Bad, |()| parsed)
}

/// Passes `p` through a map, so that the verifier forgets its values. Linux 6.1 would otherwise check the rest of the
/// program anew for each way through the parser.
#[inline(always)]
fn make_opaque(p: &mut Packet) -> Option<()> {
    const { assert!(size_of::<Packet>() % 4 == 0 && align_of::<Packet>() == 4) };
    let room: *mut [u64; 10] = &raw mut scratch()?.arguments;
    const { assert!(size_of::<Packet>() <= size_of::<[u64; 10]>()) };
    let own = (&raw mut *p).cast::<MaybeUninit<u32>>();
    let room = room.cast::<MaybeUninit<u32>>();
    for word in 0..size_of::<Packet>() / 4 {
        // SAFETY: the room is large enough, and each word gets its own value back.
        unsafe {
            room.add(word).write_volatile(own.add(word).read());
            own.add(word).write(room.add(word).read_volatile());
        }
    }
    Some(())
}

/// Like [`parse`], with the IP header at offset `l3`: [`ETH`], or 0 on a device without Ethernet headers.
#[inline(always)]
pub(crate) fn parse_at(skb: Skb, l3: usize, vni: u32, p: &mut Packet) -> Parsed {
    let linear = skb.linear();
    // In a batch of SCTP packets, a pull would cut into the first chunk.
    if linear < HEADS && (linear as u32) < skb.len() && skb.gso_size() != GSO_BY_FRAGS {
        let want = if skb.len() < HEADS as u32 {
            skb.len()
        } else {
            HEADS as u32
        };
        if !skb.pull(want) {
            return Parsed::Bad;
        }
    }
    let Some(ethertype) = skb.at::<u16>(12) else {
        return Parsed::Bad;
    };
    // SAFETY: within the packet, by `at`; so are all reads below.
    p.ethertype = if l3 == 0 {
        skb.protocol() as u16
    } else {
        unsafe { *ethertype }
    };
    let proto;
    let fragment;
    if p.ethertype == IPV4 {
        let Some(ip) = skb.at::<[u32; 5]>(l3) else {
            return Parsed::Bad;
        };
        // SAFETY: see above.
        let (w0, w1, w2, saddr, daddr) = unsafe { ((*ip)[0], (*ip)[1], (*ip)[2], (*ip)[3], (*ip)[4]) };
        let hl = (u32::from_be(w0) >> 24 & 15) * 4;
        if hl < 20 {
            return Parsed::Bad;
        }
        p.v6 = false;
        p.l4 = l3 as u32 + hl;
        proto = u32::from_be(w2) >> 16 & 0xff;
        p.flow.saddr = Addr::v4_word(saddr);
        p.flow.daddr = Addr::v4_word(daddr);
        let w1 = u32::from_be(w1);
        p.df = w1 & 0x4000 != 0;
        p.later = w1 & 0x1fff != 0;
        fragment = if w1 & 0x3fff != 0 { Some(w1 >> 16) } else { None };
    } else if p.ethertype == IPV6 {
        let Some(ip) = skb.at::<[u32; 10]>(l3) else {
            return Parsed::Bad;
        };
        // SAFETY: see above.
        let ip = unsafe { &*ip };
        p.v6 = true;
        p.df = true;
        p.later = false;
        p.flow.saddr = Addr {
            w: [ip[2], ip[3], ip[4], ip[5]],
        };
        p.flow.daddr = Addr {
            w: [ip[6], ip[7], ip[8], ip[9]],
        };
        let next = u32::from_be(ip[1]) >> 8 & 0xff;
        p.l4 = l3 as u32 + 40;
        if next == TCP || next == UDP || next == ICMPV6 {
            proto = next;
            fragment = None;
        } else {
            let mut w = Walk {
                next,
                l4: p.l4,
                id: 0,
                fragmented: 0,
                later: 0,
            };
            if !extensions(skb, &mut w) {
                p.flow.net_proto = vni << 8 | w.next;
                return Parsed::Plain;
            }
            p.l4 = w.l4;
            p.later = w.later != 0;
            proto = w.next;
            fragment = if w.fragmented != 0 { Some(w.id) } else { None };
        }
    } else {
        return Parsed::NotIp;
    }
    p.flow.net_proto = vni << 8 | proto;
    if proto != TCP && proto != UDP && proto != SCTP {
        let icmp = proto == if p.v6 { ICMPV6 } else { ICMP };
        return if icmp && !p.later { Parsed::Icmp } else { Parsed::Plain };
    }
    if let Some(id) = fragment {
        if p.later {
            return if later_ports(&mut p.flow, id) {
                Parsed::Ports
            } else {
                Parsed::Plain
            };
        }
    }
    if !transport(skb, p, proto) {
        // Options or extension headers pushed the transport header out of the linear part.
        let want = if skb.len() < p.l4 + 20 { skb.len() } else { p.l4 + 20 };
        if !skb.pull(want) || !transport(skb, p, proto) {
            return Parsed::Bad;
        }
    }
    if let Some(id) = fragment {
        first_fragment(&p.flow, id);
    }
    Parsed::Ports
}

/// Ports and, for TCP, the flags.
#[inline(always)]
fn transport(skb: Skb, p: &mut Packet, proto: u32) -> bool {
    if proto == TCP {
        let Some(l4) = skb.at_l4::<[u16; 10]>(p.l4) else {
            return false;
        };
        // SAFETY: within the packet.
        let (sport, dport, flags) = unsafe { ((*l4)[0], (*l4)[1], (*l4)[6]) };
        (p.flow.sport, p.flow.dport) = (sport, dport);
        p.syn = u16::from_be(flags) & 0x12 == 2;
        p.ends = u16::from_be(flags) as u8 & (FIN | RST);
    } else {
        let Some(l4) = skb.at_l4::<[u16; 4]>(p.l4) else {
            return false;
        };
        // SAFETY: within the packet.
        let (sport, dport) = unsafe { ((*l4)[0], (*l4)[1]) };
        (p.flow.sport, p.flow.dport) = (sport, dport);
        p.syn = false;
    }
    true
}

/// State of the walk along extension headers.
struct Walk {
    next: u32,
    l4: u32,
    id: u32,
    fragmented: u32,
    later: u32,
}

/// Skips IPv6 extension headers (RFC 8200 4). Returns false if no known transport header follows.
#[inline(never)]
fn extensions(skb: Skb, w: &mut Walk) -> bool {
    let mut n = 0;
    while n < MAX_EXTENSIONS {
        n += 1;
        let mut h = [0u8; 8];
        match w.next {
            TCP | UDP | SCTP | ICMPV6 => return true,
            // Hop-by-hop, routing, destination options: the length is in units of 8 bytes, excluding the first.
            0 | 43 | 60 => {
                if !skb.load(w.l4, &mut h) {
                    return false;
                }
                w.l4 += 8 + u32::from(h[1]) * 8;
            }
            44 => {
                if !skb.load(w.l4, &mut h) {
                    return false;
                }
                w.l4 += 8;
                w.fragmented = 1;
                w.id = u32::from_ne_bytes([h[4], h[5], h[6], h[7]]);
                if u16::from_be_bytes([h[2], h[3]]) & 0xfff8 != 0 {
                    w.later = 1;
                    w.next = u32::from(h[0]);
                    return true;
                }
            }
            _ => return false,
        }
        w.next = u32::from(h[0]);
        // Beyond what `Skb::at_l4` reaches with a TCP header.
        if w.l4 > 0x1ff - 20 {
            return false;
        }
    }
    matches!(w.next, TCP | UDP | SCTP | ICMPV6)
}

#[inline(always)]
fn frag_key(f: &Flow, id: u32) -> FragKey {
    FragKey {
        saddr: f.saddr,
        daddr: f.daddr,
        id,
        net_proto: f.net_proto,
    }
}

/// `net_proto` of an entry that says: a fragment overtook the first one and went to the host. Only the first one shows
/// whether a service has lost it.
const OVERTAKEN: u32 = 0;

/// The ports of a later fragment, if its first was seen.
#[inline(never)]
fn later_ports(f: &mut Flow, id: u32) -> bool {
    let mut key = frag_key(f, id);
    let Some(v) = FRAGMENTS.get(&key) else {
        if key.net_proto >> 8 == 0 {
            key.net_proto = OVERTAKEN;
            FRAGMENTS.insert(&key, &FragVal::default(), 0);
        }
        return false;
    };
    (f.sport, f.dport) = (v.sport, v.dport);
    true
}

/// Remembers the ports of a first fragment.
#[inline(never)]
fn first_fragment(f: &Flow, id: u32) {
    count(C_FRAGMENTS);
    let overtaken = {
        let mut key = frag_key(f, id);
        let (sport, dport) = (f.sport, f.dport);
        FRAGMENTS.insert(&key, &FragVal { sport, dport }, 0);
        key.net_proto = OVERTAKEN;
        FRAGMENTS.remove(&key)
    };
    let published = || SvcKey {
        addr: f.daddr,
        vni: 0,
        port: f.dport,
        proto: f.net_proto as u16 & 0xff,
    };
    if overtaken && SERVICES.get_ptr(published()).is_some() {
        count(D_FRAGMENT_ORDER);
    }
}
