//! VXLAN encapsulation and decapsulation without the VXLAN device (`CFG_DIRECT`).
//!
//! Inbound, this skips the host's IP and UDP input, its firewall hooks and a second receive queue. Outbound, it skips
//! the output hooks and a second device. The device still handles fragments, outer checksums, congestion marks, unknown
//! senders, unresolved neighbours and too small a path MTU.

use core::mem::offset_of;

use aya_ebpf::{
    bindings::{
        BPF_F_ADJ_ROOM_ENCAP_L2_ETH, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L4_UDP,
        BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_ADJ_ROOM_NO_CSUM_RESET, BPF_F_RECOMPUTE_CSUM, BPF_FIB_LKUP_RET_SUCCESS,
        bpf_adj_room_mode::BPF_ADJ_ROOM_MAC, bpf_fib_lookup as FibParams,
    },
    helpers::generated::{
        bpf_fib_lookup, bpf_get_hash_recalc, bpf_get_prandom_u32, bpf_skb_adjust_room, bpf_skb_store_bytes,
    },
};
use ebpf_abi::{D_TUNNEL, Mac, NodeCfg};
use packet::map_entry::Entries as _;

use crate::{
    clock::now,
    counters::drop_packet,
    maps::{BURSTS, MEMBERS},
    parse::{IPV4, IPV6, Packet, UDP},
    skb::{ETH, Skb},
    tunnel_key, wire,
};

/// Bytes between the outer and inner Ethernet headers: IPv4 20, UDP 8, VXLAN 8 (RFC 7348 5).
const TUNNEL_HEADERS_LEN: usize = 36;
/// Bytes that the tunnel adds: [`TUNNEL_HEADERS_LEN`] and the inner Ethernet header.
const OVERHEAD: usize = TUNNEL_HEADERS_LEN + ETH;
/// First word of the VXLAN header, with only the "VNI valid" flag (RFC 7348 5).
const VNI_VALID: u32 = 0x0800_0000_u32.to_be();
/// ECN bits of the traffic class (RFC 3168 5), and the codepoint "congestion experienced".
const ECN: u32 = 3;
const CE: u32 = 3;
/// `BPF_F_ADJ_ROOM_DECAP_L3_IPV6` (Linux 6.3): the inner packet is IPv6.
const DECAP_IPV6: u64 = 1 << 8;
/// `BPF_F_ADJ_ROOM_DECAP_L4_UDP`: segmentation no longer expects a tunnel. Linux 6 refuses the flag, and with it every
/// packet of several segments.
const DECAP_UDP: u64 = 1 << 10;
const TTL: u32 = 64;
const AF_INET: u8 = 2;
/// How long a flow stays on the VXLAN device after a multi-segment packet took that way, in units of [`now`]. Such
/// packets wait in the device's receive queue, where a direct packet would overtake them. The queue drains much sooner.
const DEVICE_HOLD_TICKS: u32 = 2;

// Indices into the UDP and VXLAN headers of `OuterHeaders`.
const UDP_LENGTH: usize = 2;
const UDP_CHECKSUM: usize = 3;
const VXLAN_FLAGS: usize = 0;
/// The network's id (VNI) in the upper 24 bits. The other bits are reserved.
const VXLAN_VNI: usize = 1;

/// The origin of a packet, read from its outer headers.
pub(crate) struct Sender {
    pub(crate) vni: u32,
    /// The sending member, as on the wire.
    pub(crate) vtep: u32,
}

/// Outer IPv4, UDP and VXLAN header, inner Ethernet header: what follows the outer Ethernet header.
#[repr(C)]
#[derive(Clone, Copy)]
struct OuterHeaders {
    ip: [u32; 5],
    udp: [u16; 4],
    vxlan: [u32; 2],
    dst: Mac,
    src: Mac,
    ethertype: u16,
}

/// Holds the FIB lookup and then the outer headers, to save stack. Before Linux 6.9, all frames of a call chain share
/// 512 bytes, each rounded up to 32.
#[repr(C)]
union LookupOrHeaders {
    lookup: FibParams,
    outer: OuterHeaders,
}

// The headers must not overwrite the MACs of the lookup's result.
const _: () = assert!(
    size_of::<OuterHeaders>() <= offset_of!(FibParams, smac)
        && offset_of!(FibParams, smac) < offset_of!(FibParams, dmac)
);

/// Decapsulates a VXLAN packet for this node; `packet` describes the outer headers. Returns `None` if the packet
/// is left unchanged for the device.
#[inline(always)]
pub(crate) fn try_decapsulate(skb: Skb, cfg: &NodeCfg, packet: &Packet) -> Option<Sender> {
    // Take only IPv4 without options, sent to this node's tunnel address (VTEP).
    if packet.v6
        || packet.l4 != wire::ETH_LEN + wire::IPV4_LEN
        || packet.flow.daddr.w[wire::MAPPED_IPV4_WORD] != cfg.vtep
        || !skb.is_for_host()
    {
        return None;
    }
    if !tunnel_key::is_tunnel_device(cfg, skb.ifindex()) {
        return None;
    }

    // The outer source port is a hash of the inner flow, and stands for it here.
    let last_burst = BURSTS.entry(u32::from(u16::from_be(packet.flow.sport)))?;
    if now().wrapping_sub(last_burst.get()) >= DEVICE_HOLD_TICKS
        && let Some(sender) = strip_outer_headers(skb, packet)
    {
        return Some(sender);
    }
    if skb.gso_size() != 0 {
        last_burst.set(now());
    }
    None
}

/// Removes the outer headers of a packet from a cluster member. Returns `None`, with the packet unchanged, if
/// it needs anything that only the VXLAN device does.
#[inline(always)]
fn strip_outer_headers(skb: Skb, packet: &Packet) -> Option<Sender> {
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    let member = unsafe { *MEMBERS.get_ptr(packet.flow.saddr.w[wire::MAPPED_IPV4_WORD])? };

    // The headers are read in place, so they must be in the packet's linear part.
    if skb.linear() < ETH + OVERHEAD && !skb.pull((ETH + OVERHEAD) as u32) {
        return None;
    }
    // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
    let outer = unsafe { &*skb.at::<OuterHeaders>(ETH)? };
    if !member.may_send_as(&outer.src) {
        return None;
    }

    let total_len = u32::from_be(outer.ip[wire::IPV4_LENGTH_WORD]) & 0xffff;
    let is_plain = total_len as usize + ETH == skb.len() as usize
        && u32::from_be(outer.ip[wire::IPV4_LENGTH_WORD]) >> 16 & ECN != CE
        // Not a fragment: neither an offset nor "more fragments".
        && u32::from_be(outer.ip[wire::IPV4_FRAGMENT_WORD]) & wire::IPV4_FRAGMENT_MASK == 0
        // The IP checksum is valid.
        && fold(header_sum(&outer.ip)) == 0xffff
        // UDP fills the IP packet, and has no checksum.
        && u32::from(u16::from_be(outer.udp[UDP_LENGTH])) + wire::IPV4_LEN == total_len
        && outer.udp[UDP_CHECKSUM] == 0
        // All reserved bits of VXLAN are zero.
        && outer.vxlan[VXLAN_FLAGS] == VNI_VALID
        && u32::from_be(outer.vxlan[VXLAN_VNI]) & 0xff == 0;

    let dst = outer.dst;
    let src = outer.src;
    let ethertype = outer.ethertype;
    let sender = Sender {
        vni: u32::from_be(outer.vxlan[VXLAN_VNI]) >> 8,
        vtep: packet.flow.saddr.w[wire::MAPPED_IPV4_WORD],
    };

    let mut flags = match ethertype {
        IPV4 => 0,
        IPV6 => DECAP_IPV6,
        _ => return None,
    };
    if skb.gso_size() != 0 {
        // GRO may also have merged whole tunnel packets. The first inner packet then ends before the outer one.
        if inner_len(skb, ethertype)? + OVERHEAD as u32 != total_len {
            return None;
        }
        flags |= DECAP_UDP | u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
    }

    // The NIC validated only the outer checksums, so that state is reset (no BPF_F_ADJ_ROOM_NO_CSUM_RESET).
    // SAFETY: `skb` is this run's context. The helper may move the packet, and `outer` is not used afterwards.
    if !is_plain || unsafe { bpf_skb_adjust_room(skb.raw(), -(OVERHEAD as i32), BPF_ADJ_ROOM_MAC, flags) } != 0 {
        return None;
    }

    // Fails only if the packet is shorter than an Ethernet header, in which case parsing fails too.
    skb.set_macs(&dst, &src);
    if let Some(field) = skb.at::<u16>(wire::ETHERTYPE_OFFSET) {
        // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
        unsafe { *field = ethertype };
    }
    Some(sender)
}

/// The length of the inner IP packet, by its header.
#[inline(always)]
fn inner_len(skb: Skb, ethertype: u16) -> Option<u32> {
    // IPv6 has its payload length at offset 4, IPv4 its total length at offset 2.
    let (field, uncounted) = if ethertype == IPV6 { (4, wire::IPV6_LEN) } else { (2, 0) };
    let mut len = 0u16;
    skb.load((ETH + OVERHEAD) as u32 + field, &mut len)
        .then(|| u32::from(u16::from_be(len)) + uncounted)
}

/// Encapsulates a packet that fits and routes it by the host's tables. Returns [`UNSENT`] if the packet is left
/// unchanged for the device.
#[inline(never)]
pub(crate) fn send(skb: Skb, cfg: &NodeCfg, vtep: u32, vni: u32, dst: &Mac) -> i32 {
    let total_len = skb.len() + TUNNEL_HEADERS_LEN as u32;
    // This is the hash from which the kernel would derive the port (RFC 7348 5).
    // SAFETY: `skb` is this run's context.
    let hash = unsafe { bpf_get_hash_recalc(skb.raw()) };
    // Fold the hash into the upper half of the port range.
    let sport = (0x8000 | (hash ^ hash >> 16) & 0x7fff) as u16;

    // The outer header inherits the traffic class.
    let Some(inner) = skb.at::<[u32; 2]>(ETH) else {
        return UNSENT;
    };
    let Some(ethertype) = skb.at::<u16>(wire::ETHERTYPE_OFFSET) else {
        return UNSENT;
    };
    // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
    let (first_word, ethertype) = unsafe { (u32::from_be((*inner)[0]), *ethertype) };
    let traffic_class = match ethertype {
        IPV4 => first_word >> 16 & 0xff,
        IPV6 => first_word >> 20 & 0xff,
        _ => return UNSENT,
    };
    // Like the device (`INET_ECN_encapsulate`), turn "congestion experienced" into ECT(0).
    let traffic_class = if traffic_class & ECN == CE {
        traffic_class & !1
    } else {
        traffic_class
    };
    if total_len > 0xffff {
        return UNSENT;
    }

    // Find the next hop towards the other node.
    // SAFETY: all zeros is a valid `LookupOrHeaders`.
    let mut buffer: LookupOrHeaders = unsafe { core::mem::zeroed() };
    // SAFETY: the union holds the lookup parameters.
    let lookup = unsafe { &mut buffer.lookup };
    lookup.family = AF_INET;
    lookup.l4_protocol = UDP as u8;
    lookup.sport = sport.to_be();
    lookup.dport = cfg.vxlan_port as u16;
    lookup.ifindex = cfg.vxlan_ifindex;
    lookup.__bindgen_anon_3.ipv4_src = cfg.vtep;
    lookup.__bindgen_anon_4.ipv4_dst = vtep;
    lookup.__bindgen_anon_1.tot_len = (skb.segment_len(ethertype == IPV6) + OVERHEAD as u32) as u16;
    // SAFETY: `lookup` is readable and writable for its size.
    let result = unsafe { bpf_fib_lookup(skb.raw().cast(), lookup, size_of::<FibParams>() as i32, 0) } as u32;
    if result != BPF_FIB_LKUP_RET_SUCCESS {
        return UNSENT;
    }
    let ifindex = lookup.ifindex;
    if !tunnel_key::is_tunnel_device(cfg, ifindex) {
        return UNSENT;
    }

    // SAFETY: the helper takes no arguments, and has no preconditions.
    let id = unsafe { bpf_get_prandom_u32() } & 0xffff;
    buffer.outer = OuterHeaders {
        ip: [
            (wire::IPV4_VERSION_IHL | traffic_class << 16 | total_len).to_be(),
            // May be fragmented on its way, so it needs an id (RFC 6864 4).
            (id << 16).to_be(),
            (TTL << 24 | UDP << 16).to_be(),
            cfg.vtep,
            vtep,
        ],
        udp: [
            sport.to_be(),
            cfg.vxlan_port as u16,
            (total_len as u16 - wire::IPV4_LEN as u16).to_be(),
            0,
        ],
        vxlan: [VNI_VALID, (vni << 8).to_be()],
        dst: *dst,
        src: cfg.mac,
        ethertype,
    };
    // SAFETY: the union now holds the headers.
    let outer = unsafe { &mut buffer.outer };
    let checksum = !fold(header_sum(&outer.ip)) & 0xffff;
    // The sum is already in wire order. It goes into the second half of its word.
    outer.ip[wire::IPV4_CHECKSUM_WORD] |= if cfg!(target_endian = "little") {
        checksum << 16
    } else {
        checksum
    };

    // Insert the headers behind the Ethernet header, which becomes the outer one.
    let flags = BPF_F_ADJ_ROOM_FIXED_GSO
        | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4
        | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
        | BPF_F_ADJ_ROOM_ENCAP_L2_ETH
        | BPF_F_ADJ_ROOM_NO_CSUM_RESET;
    // The inner Ethernet header's length lies in bits 56 to 63 (BPF_F_ADJ_ROOM_ENCAP_L2).
    let flags = u64::from(flags) | (ETH as u64) << 56;
    // SAFETY: `skb` is this run's context, and `outer` is readable for the size given.
    unsafe {
        if bpf_skb_adjust_room(skb.raw(), OVERHEAD as i32, BPF_ADJ_ROOM_MAC, flags) != 0 {
            return UNSENT;
        }
        let bytes = (&raw const *outer).cast();
        if bpf_skb_store_bytes(
            skb.raw(),
            ETH as u32,
            bytes,
            OVERHEAD as u32,
            u64::from(BPF_F_RECOMPUTE_CSUM),
        ) != 0
        {
            return drop_packet(D_TUNNEL);
        }
    }

    // SAFETY: the MACs lie past the headers, so they were not overwritten.
    let (dmac, smac) = unsafe { (ebpf_abi::mac(buffer.lookup.dmac), ebpf_abi::mac(buffer.lookup.smac)) };
    if !skb.set_macs(&dmac, &smac) {
        return drop_packet(D_TUNNEL);
    }
    if let Some(field) = skb.at::<u16>(wire::ETHERTYPE_OFFSET) {
        // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
        unsafe { *field = IPV4 };
    }
    skb.redirect(ifindex)
}

/// Result of [`send`] for an untouched packet. It is not a tc verdict.
pub(crate) const UNSENT: i32 = -2;

/// Sum of an IPv4 header without options, in wire order.
#[inline(always)]
fn header_sum(ip: &[u32; 5]) -> u64 {
    u64::from(ip[0]) + u64::from(ip[1]) + u64::from(ip[2]) + u64::from(ip[3]) + u64::from(ip[4])
}

/// Folds to 16 bits, not inverted.
#[inline(always)]
fn fold(sum: u64) -> u32 {
    u32::from(crate::nat::fold16(sum))
}
