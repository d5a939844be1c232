//! Keeps the fragments of a datagram together.
//!
//! Only the first fragment has ports. If it arrives first, the map `fragments` remembers them, and the later fragments
//! pass one by one as packets of the same flow. Otherwise the datagram is *reordered*: the map records that instead,
//! and the hooks send all of its fragments on a [detour](crate::detour), from which they return in order.

use aya_ebpf::{bindings::BPF_NOEXIST, helpers::generated::bpf_get_prandom_u32};
use ebpf_abi::{Addr, C_FRAGMENTS, Flow, FragKey, FragVal};
use packet::{field, map_entry::Entry};

use crate::{clock::now, counters::count, detour_state, headers::Packet, maps::FRAGMENTS, scratch, skb::Skb, wire};

/// Ticks for which a receiver waits for missing fragments: 60 s for IPv6 (RFC 8200 4.5), less for IPv4.
const REASSEMBLY_TICKS: u32 = 60;
/// Ticks for which an entry outlasts the fragment that ends its datagram. IPv4's ids repeat soon, and a fragment of
/// another datagram must not get these ports.
const LINGER_TICKS: u32 = 2;

/// Fills in the ports of a later fragment, whose IP header is at offset `l3`. Returns false if they are unknown.
#[inline(never)]
pub(crate) fn recall_ports(skb: Skb, packet: &mut Packet, id: u32, l3: u32) -> bool {
    let key = make_key(&packet.flow, id);
    if find_live(&key).is_none() && detour_state::is_ready() {
        // This fails if another CPU has just handled a fragment. Its entry then decides.
        FRAGMENTS.insert(&key, &reordered_datagram(), BPF_NOEXIST.into());
    }
    let Some(entry) = FRAGMENTS.get(&key) else {
        return false;
    };
    if note_if_reordered(entry, packet) {
        return false;
    }

    packet.flow.sport = entry.get().sport;
    packet.flow.dport = entry.get().dport;
    if ends_datagram(skb, packet, l3) {
        field!(entry.expires_at).set(now() + LINGER_TICKS);
    }
    true
}

/// Remembers the ports of a first fragment, unless its datagram is reordered.
#[inline(never)]
pub(crate) fn remember_ports(packet: &mut Packet, id: u32) {
    count(C_FRAGMENTS);
    let key = make_key(&packet.flow, id);
    let ports = FragVal {
        sport: packet.flow.sport,
        dport: packet.flow.dport,
        expires_at: now() + REASSEMBLY_TICKS,
        token: [0; 2],
    };
    if FRAGMENTS.insert(&key, &ports, BPF_NOEXIST.into()) {
        return;
    }

    if !find_live(&key).is_some_and(|entry| note_if_reordered(entry, packet)) {
        FRAGMENTS.insert(&key, &ports, 0);
    }
}

/// If the packet is a first fragment, makes the later ones follow it to the host.
#[inline(never)]
pub(crate) fn treat_as_reordered(skb: Skb, packet: &Packet) {
    let mut id = 0;
    if !packet.is_reordered && read_id_of_first(skb, packet.v6, &mut id) {
        FRAGMENTS.insert(&make_key(&packet.flow, id), &reordered_datagram(), 0);
    }
}

/// If the frame is a first fragment of IPv4, forgets that its datagram in network `vni` was reordered.
///
/// IPv6 needs nothing of the kind, because the kernel gives its fragments a new id on the detour.
#[inline(never)]
pub(crate) fn forget_reordering(skb: Skb, vni: u32) {
    let mut ip = [0u32; wire::IPV4_WORDS];
    if !skb.load(wire::ETH_LEN, &mut ip) {
        return;
    }
    let fragment_word = u32::from_be(ip[wire::IPV4_FRAGMENT_WORD]);
    if fragment_word & wire::IPV4_FRAGMENT_MASK == wire::IPV4_MORE_FRAGMENTS {
        let protocol = u32::from_be(ip[wire::IPV4_CHECKSUM_WORD]) >> 16 & 0xff;
        FRAGMENTS.remove(&FragKey {
            saddr: Addr::v4_word(ip[wire::IPV4_SOURCE_WORD]),
            daddr: Addr::v4_word(ip[wire::IPV4_DESTINATION_WORD]),
            id: fragment_word >> 16,
            net_proto: ebpf_abi::net_proto(vni, protocol),
        });
    }
}

#[inline(always)]
fn make_key(flow: &Flow, id: u32) -> FragKey {
    FragKey {
        saddr: flow.saddr,
        daddr: flow.daddr,
        id,
        net_proto: flow.net_proto,
    }
}

/// Returns the datagram's entry. Removes an expired one.
#[inline(always)]
fn find_live(key: &FragKey) -> Option<Entry<FragVal>> {
    let entry = FRAGMENTS.get(key)?;
    let expires_at = entry.get().expires_at;
    if expires_at != 0 && expires_at <= now() {
        FRAGMENTS.remove(key);
        return None;
    }
    Some(entry)
}

#[inline(always)]
fn reordered_datagram() -> FragVal {
    FragVal {
        sport: 0,
        dport: 0,
        expires_at: now() + REASSEMBLY_TICKS,
        // SAFETY: the helper takes no arguments, and has no preconditions.
        token: unsafe { [bpf_get_prandom_u32() | 1, bpf_get_prandom_u32()] },
    }
}

/// Returns whether the entry's datagram is reordered. If so, flags the packet, and leaves the token in the scratch.
#[inline(always)]
fn note_if_reordered(entry: Entry<FragVal>, packet: &mut Packet) -> bool {
    let token = entry.get().token;
    if token[0] == 0 {
        return false;
    }
    if let Some(stored) = scratch::fragment_token() {
        stored.set(token);
        packet.is_reordered = true;
    }
    true
}

/// Whether a later fragment lacks the flag "more fragments".
#[inline(always)]
fn ends_datagram(skb: Skb, packet: &Packet, l3: u32) -> bool {
    let (offset, flag) = if packet.v6 {
        let header = packet.l4 - wire::FRAGMENT_HEADER_LEN;
        (header + wire::FRAGMENT_FIELD_OFFSET, wire::IPV6_MORE_FRAGMENTS)
    } else {
        (l3 + wire::IPV4_FRAGMENT_OFFSET, wire::IPV4_MORE_FRAGMENTS)
    };
    let mut field = 0u16;
    skb.load(offset, &mut field) && u32::from(u16::from_be(field)) & flag == 0
}

/// Whether the frame's IPv6 header is directly followed by a fragment header.
#[inline(always)]
pub(crate) fn has_leading_fragment_header(skb: Skb) -> bool {
    let mut next = 0u8;
    skb.load(wire::ETH_LEN + wire::IPV6_NEXT_HEADER_OFFSET, &mut next) && u32::from(next) == wire::FRAGMENT
}

/// Reads the id of a first fragment, as the parser does. Returns false for any other frame.
#[inline(always)]
fn read_id_of_first(skb: Skb, v6: bool, id: &mut u32) -> bool {
    let mut words = [0u32; 2];
    if v6 {
        if !has_leading_fragment_header(skb) || !skb.load(wire::ETH_LEN + wire::IPV6_LEN, &mut words) {
            return false;
        }
        *id = words[1];
        return u32::from_be(words[0]) as u16 & wire::IPV6_FRAGMENT_OFFSET_MASK == 0;
    }

    if !skb.load(wire::ETH_LEN, &mut words) {
        return false;
    }
    let word = u32::from_be(words[wire::IPV4_FRAGMENT_WORD]);
    *id = word >> 16;
    word & wire::IPV4_FRAGMENT_MASK == wire::IPV4_MORE_FRAGMENTS
}
