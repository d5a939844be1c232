//! Finds the packets at a published port that may be replies to a masqueraded flow.
//!
//! The host gives such a flow its own address and any source port, which may be a published one. Only conntrack can
//! tell its replies from a client's packets, and asking it takes a [`detour`]. So this module rules out what it can:
//!
//! - a flow with an entry in `affinity` is a client's, and so is a SYN. The callers check that;
//! - a datagram is a client's unless the host has lately forwarded one to its source address.

use aya_ebpf::{
    btf_maps::{Array, LruHashMap},
    macros::btf_map,
};
use ebpf_abi::{Addr, Flow, SvcVal, flow_state::ticks_since, nat64::SVC_NAT64, size};
use packet::map_entry::{Entries as _, Entry};

use crate::{
    clock::now,
    detour, filtered_ports, icmp_quote,
    maps::AFFINITY,
    parse::{Packet, TCP},
    scratch::scratch,
    service_lookup::find_service,
    skb::Skb,
};

const PEER_BITS: u32 = 16;
/// Ticks for which a silent flow keeps a single published port: the default of `nf_conntrack_udp_timeout_stream`.
/// The peer's datagrams do not prolong that, or a container that is gone would hide the port from its peer for ever.
const PORT_TICKS: u32 = 120;
/// The same within a range, where flows land by chance. There the peer's datagrams count too.
const RANGE_TICKS: u32 = 600;
/// Ticks for which a client that has lost its backend is still known as a client: the default timeout of UDP.
const MOVED_TICKS: u32 = 300;

/// When a datagram last went to an address with this hash, or 0. Addresses that share a cell only cause needless
/// detours.
#[btf_map(name = "datagram_peers")]
static PEERS: Array<u32, { 1 << PEER_BITS }> = Array::new();

/// When netd removed each of these UDP flows from `affinity`.
///
/// The former backend may go on sending, and is then masqueraded as the published port. It must not get the client back.
#[btf_map(name = "moved_clients")]
static MOVED_CLIENTS: LruHashMap<Flow, u32, { size::MOVED_CLIENTS as usize }> = LruHashMap::new();

/// Notes the destination of a packet that goes on to the host, which may masquerade it.
#[inline(always)]
pub(crate) fn note_request(packet: &Packet) {
    if packet.proto() != TCP {
        note_peer(&packet.flow.daddr);
    }
}

#[inline(never)]
fn note_peer(address: &Addr) {
    let now = now().max(1);
    if let Some(last_seen) = find_peer(address)
        && last_seen.get() != now
    {
        last_seen.set(now);
    }
}

#[inline(always)]
fn find_peer(address: &Addr) -> Option<Entry<u32>> {
    // Knuth's multiplicative hash, whose high bits are the good ones.
    const MULTIPLIER: u32 = 0x9e37_79b1;
    let [a, b, c, d] = address.w;
    let hash = ((a ^ b).wrapping_mul(MULTIPLIER) ^ c ^ u32::from_be(d)).wrapping_mul(MULTIPLIER);
    PEERS.entry(hash >> (u32::BITS - PEER_BITS))
}

/// Whether conntrack must judge a packet of `flow`, which is no SYN and has no backend yet.
#[inline(never)]
pub(crate) fn may_be_reply(skb: Skb, flow: &Flow, service: &SvcVal) -> bool {
    if flow.proto() != TCP && !is_from_recent_peer(flow, service) {
        return false;
    }
    // No flow is masqueraded as an address of the translator.
    let is_translated = service.flags & SVC_NAT64 != 0 && flow.daddr.is_v4();
    let has_passed_conntrack = detour::has_returned(skb) || filtered_ports::is_accepted(skb);
    !is_translated && !has_passed_conntrack && detour::is_ready()
}

#[inline(always)]
fn is_from_recent_peer(flow: &Flow, service: &SvcVal) -> bool {
    let Some(last_seen) = find_peer(&flow.saddr).filter(|last_seen| last_seen.get() != 0) else {
        return false;
    };
    // Only a published range has no target port.
    let is_range = service.tport == 0;
    let now = now();
    if ticks_since(last_seen.get(), now) > if is_range { RANGE_TICKS } else { PORT_TICKS } {
        return false;
    }

    if is_range {
        last_seen.set(now.max(1));
    }
    MOVED_CLIENTS
        .entry(flow)
        .is_none_or(|moved_at| ticks_since(moved_at.get(), now) > MOVED_TICKS)
}

/// Like [`may_be_reply`], for an ICMP error that quotes a packet from a published port.
#[inline(never)]
pub(crate) fn may_be_error(skb: Skb, packet: &Packet) -> bool {
    // SAFETY: nothing that this function calls borrows the scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return false;
    };
    if !icmp_quote::read(skb, packet, 0, scratch) {
        return false;
    }

    let flow = &mut scratch.arrived.flow;
    scratch.quoted.reverse_into(flow);
    find_service(flow, 0).is_some_and(|service| AFFINITY.get(flow).is_none() && may_be_reply(skb, flow, service))
}
