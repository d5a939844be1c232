//! Sends a packet through the host's netfilter, and takes it back at the hook that it came from.
//!
//! On the way, the kernel puts fragments in order, and conntrack keeps the replies of [`crate::masqueraded`] flows.
//! netd's rules copy all else to the loopback, where [`return_to_origin`] gets it. The hook then handles the packet
//! from the start, with all its checks. See `netd/reconcile/src/ebpf/detour.rs`.
//!
//! A packet from the wire goes unchanged. A fragment from a task or the tunnel is *disguised*: it gets loopback
//! addresses and an unused protocol. So the host neither forwards nor delivers it, even without the rules.

use aya_ebpf::{btf_maps::LruHashMap, macros::btf_map};
use ebpf_abi::{
    Addr, D_FRAGMENT_ORDER, D_MALFORMED, Flow, Mac, NodeCfg,
    detour::{MARK_OUTBOUND, MARK_RETURNED},
    filtered_ports::MARK_REPLY_COPY,
    size,
};
use packet::map_entry::Entries as _;

pub(crate) use crate::detour_state::is_ready;
use crate::{
    counters::drop_packet,
    detour_state::Origin,
    direct_tunnel::Sender,
    fib, fragments,
    nat::{fold16, word_diff},
    parse::{IPV6, Packet},
    scratch,
    skb::{NEXT, Skb},
    wire,
};

/// The IP protocol of a disguised fragment, which is reserved for experiments (RFC 3692).
const DISGUISED_PROTOCOL: u8 = 253;

/// Where the packets on a detour came from, by the source and the destination that the host sees.
#[btf_map(name = "detours")]
static ORIGINS: LruHashMap<[Addr; 2], Origin, { size::DETOURS as usize }> = LruHashMap::new();

/// Whether the packet is on its way to netd's rules, or back from them.
#[inline(always)]
pub(crate) fn is_under_way(skb: Skb) -> bool {
    matches!(skb.mark(), MARK_OUTBOUND | MARK_RETURNED | MARK_REPLY_COPY)
}

#[inline(always)]
pub(crate) fn has_returned(skb: Skb) -> bool {
    skb.mark() == MARK_RETURNED
}

/// Begins the detour of a packet from the wire. Returns the verdict.
#[inline(always)]
pub(crate) fn start(skb: Skb, packet: &Packet) -> i32 {
    fragments::treat_as_reordered(skb, packet);
    record_wire_origin(skb, packet);
    skb.set_mark(MARK_OUTBOUND);
    NEXT
}

#[inline(never)]
fn record_wire_origin(skb: Skb, packet: &Packet) {
    // SAFETY: nothing that this function calls borrows the origin.
    if let Some(origin) = unsafe { scratch::origin() } {
        describe_origin(skb, packet, origin);
        // Without the entry, the packet is dropped when it returns.
        let _ = ORIGINS.insert([packet.flow.saddr, packet.flow.daddr], &*origin, 0);
    }
}

#[inline(always)]
fn describe_origin(skb: Skb, packet: &Packet, origin: &mut Origin) {
    skb.load(0, &mut origin.macs);
    origin.flow = packet.flow;
    origin.ifindex = skb.ifindex();
    origin.vtep = 0;
    origin.next_header = packet.proto() as u8;
    origin.dont_fragment = packet.dont_fragment.into();
    origin.is_disguised = 0;
}

/// Begins the detour of a reordered fragment from the member `vtep`, or from a task if that is 0. Returns the verdict.
#[inline(never)]
pub(crate) fn start_disguised(skb: Skb, cfg: &NodeCfg, packet: &Packet, vtep: u32) -> i32 {
    // SAFETY: nothing that this function calls borrows the origin.
    let (Some(origin), Some(token)) = (unsafe { scratch::origin() }, scratch::fragment_token()) else {
        return drop_packet(D_FRAGMENT_ORDER);
    };
    describe_origin(skb, packet, origin);
    origin.is_disguised = 1;
    if vtep != 0 {
        origin.vtep = vtep;
        origin.ifindex = cfg.vxlan_ifindex;
    }
    if packet.v6
        && !(fragments::has_leading_fragment_header(skb)
            && skb.load(wire::ETH_LEN + wire::IPV6_LEN, &mut origin.next_header))
    {
        return drop_packet(D_FRAGMENT_ORDER);
    }

    let addresses = disguise_addresses(token.get(), &origin.macs[1], packet.v6);
    let is_recorded = packet.is_later_fragment || ORIGINS.insert(&addresses, &*origin, 0).is_ok();
    let is_written = if packet.v6 {
        write_ipv6(skb, &addresses[0], &addresses[1], DISGUISED_PROTOCOL)
    } else {
        write_ipv4(skb, &addresses[0], &addresses[1], DISGUISED_PROTOCOL, false)
    };
    if !is_recorded || !is_written {
        return drop_packet(D_FRAGMENT_ORDER);
    }
    skb.set_mark(MARK_OUTBOUND);
    fib::to_host(skb)
}

/// Returns the source and the destination for the fragments of one datagram.
///
/// They depend on the sender's MAC, which the hook has verified. So no other sender can add a fragment.
#[inline(always)]
fn disguise_addresses(token: [u32; 2], sender: &Mac, v6: bool) -> [Addr; 2] {
    const LOOPBACK_NET: u32 = 127 << 24;
    const HOST_BITS: u32 = 0x00ff_ffff;
    const LINK_LOCAL: u32 = 0xfe80_0000;

    let [first, middle, last] = sender.map(u32::from);
    let high = token[0] ^ (first << 8 | middle >> 8);
    let low = token[1] ^ (middle << 16 | last);
    if v6 {
        let source = [LINK_LOCAL.to_be(), 0, high, low];
        [
            Addr { w: source },
            Addr {
                w: [0, 0, 0, 1_u32.to_be()],
            },
        ]
    } else {
        [high, low].map(|bits| Addr::v4_word((LOOPBACK_NET | bits & HOST_BITS).to_be()))
    }
}

/// Handles a packet at the loopback that [`is_under_way`]. Returns the verdict.
#[inline(never)]
pub(crate) fn return_to_origin(skb: Skb) -> i32 {
    if !has_returned(skb) {
        return NEXT;
    }
    // Each detour counts as a hop. That ends any loop.
    let hops_offset = if is_ipv6(skb) {
        wire::IPV6_HOP_LIMIT_OFFSET
    } else {
        wire::IPV4_TTL_OFFSET
    };
    let mut hops_left = 0u8;
    skb.load(wire::ETH_LEN + hops_offset, &mut hops_left);
    let Some(origin) = find_origin(skb).filter(|_| hops_left != 0) else {
        return drop_packet(D_MALFORMED);
    };

    // A packet of the tunnel keeps its disguise, by which `restore_from_tunnel` finds its sender.
    if origin.vtep == 0 && !restore(skb, origin) {
        return drop_packet(D_MALFORMED);
    }
    // The redirect detaches the loopback's route only if the device has Ethernet headers.
    if origin.is_disguised == 0 {
        skb.forget_route();
    }
    skb.to_host_at(origin.ifindex)
}

/// Restores a packet that has returned to the VXLAN device, and writes who has sent it. Returns false for any other
/// packet.
#[inline(never)]
pub(crate) fn restore_from_tunnel(skb: Skb, sender: &mut Sender) -> bool {
    if !has_returned(skb) {
        return false;
    }
    let Some(origin) = find_origin(skb) else { return false };
    sender.vni = origin.flow.vni();
    sender.vtep = origin.vtep;
    origin.vtep != 0 && restore(skb, origin)
}

#[inline(always)]
fn is_ipv6(skb: Skb) -> bool {
    skb.protocol() == u32::from(IPV6)
}

/// Copies the packet's origin to the scratch, since another CPU may reuse the entry. The copy lasts until the next call
/// of this module.
#[inline(never)]
fn find_origin(skb: Skb) -> Option<&'static Origin> {
    let mut addresses = [Addr::v4_word(0); 2];
    let is_read = if is_ipv6(skb) {
        skb.load(wire::ETH_LEN + wire::IPV6_SOURCE_OFFSET, &mut addresses)
    } else {
        let mut words = [0u32; 2];
        let is_read = skb.load(wire::ETH_LEN + wire::IPV4_SOURCE_OFFSET, &mut words);
        addresses = words.map(Addr::v4_word);
        is_read
    };
    let entry = ORIGINS.entry(&addresses).filter(|_| is_read)?;

    // SAFETY: both callers call this function once, and do not borrow the origin by themselves.
    let origin = unsafe { scratch::origin() }?;
    *origin = entry.get();
    Some(origin)
}

/// Gives the packet its own headers back.
#[inline(never)]
fn restore(skb: Skb, origin: &Origin) -> bool {
    let Flow { saddr, daddr, .. } = &origin.flow;
    let is_disguised = origin.is_disguised != 0;
    let is_written = if is_ipv6(skb) {
        !is_disguised || write_ipv6(skb, saddr, daddr, origin.next_header)
    } else {
        // All packets between two addresses share one origin on the wire, so their protocol must stay. The kernel has
        // set "don't fragment" in its copy.
        let protocol = if is_disguised {
            origin.next_header
        } else {
            KEEP_PROTOCOL
        };
        write_ipv4(skb, saddr, daddr, protocol, origin.dont_fragment != 0)
    };
    if is_disguised {
        skb.set_mark(0);
    }

    if !is_ipv6(skb) {
        fragments::forget_reordering(skb, origin.flow.vni());
    }
    is_written && skb.store(0, &origin.macs)
}

/// An argument of [`write_ipv4`]. No packet that takes a detour has this protocol.
const KEEP_PROTOCOL: u8 = 0;

/// Changes the IPv4 header and its checksum. The transport's checksum is right again once the change is undone.
#[inline(never)]
fn write_ipv4(skb: Skb, source: &Addr, destination: &Addr, protocol: u8, dont_fragment: bool) -> bool {
    const PROTOCOL_SHIFT: u32 = 16;

    let mut old = [0u32; wire::IPV4_WORDS];
    if !skb.load(wire::ETH_LEN, &mut old) {
        return false;
    }
    let mut new = old;
    new[wire::IPV4_FRAGMENT_WORD] &= !wire::IPV4_DONT_FRAGMENT.to_be();
    if dont_fragment {
        new[wire::IPV4_FRAGMENT_WORD] |= wire::IPV4_DONT_FRAGMENT.to_be();
    }
    if protocol != KEEP_PROTOCOL {
        new[wire::IPV4_CHECKSUM_WORD] &= !(0xff_u32 << PROTOCOL_SHIFT).to_be();
        new[wire::IPV4_CHECKSUM_WORD] |= (u32::from(protocol) << PROTOCOL_SHIFT).to_be();
    }
    new[wire::IPV4_SOURCE_WORD] = source.w[wire::MAPPED_IPV4_WORD];
    new[wire::IPV4_DESTINATION_WORD] = destination.w[wire::MAPPED_IPV4_WORD];

    // The incremental update of RFC 1624, in the byte order of the wire.
    let difference: u64 = old.iter().zip(&new).map(|(old, new)| word_diff(*old, *new)).sum();
    let old_checksum = (u32::from_be(old[wire::IPV4_CHECKSUM_WORD]) as u16).to_be();
    let checksum = !fold16(u64::from(!old_checksum) + difference);
    skb.store(wire::ETH_LEN, &new) && skb.store(wire::ETH_LEN + wire::IPV4_CHECKSUM_OFFSET, &checksum)
}

/// Changes the addresses, and the protocol of the datagram. The kernel drops the fragment header of a short one.
#[inline(always)]
fn write_ipv6(skb: Skb, source: &Addr, destination: &Addr, next_header: u8) -> bool {
    let next_header_offset = if fragments::has_leading_fragment_header(skb) {
        wire::IPV6_LEN
    } else {
        wire::IPV6_NEXT_HEADER_OFFSET
    };
    skb.store(wire::ETH_LEN + next_header_offset, &next_header)
        && skb.store(wire::ETH_LEN + wire::IPV6_SOURCE_OFFSET, source)
        && skb.store(wire::ETH_LEN + wire::IPV6_DESTINATION_OFFSET, destination)
}
