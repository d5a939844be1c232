//! Turns a packet into an ICMP error (RFC 792, RFC 4443) or an echo reply for its sender.
//!
//! A tc program cannot allocate a packet, so the answer overwrites the packet that caused it. An `i32` result
//! is the tc verdict that sends the answer, or drops the packet if none could be built.
//!
//! An error is assembled in an [`IcmpError`], as 32-bit words in network byte order, and then copied into the packet:
//!
//! ```text
//!       | ip (10 words)       | icmp (2 words) | quote (32 words)                 |
//! IPv6: | IPv6 header         | ICMP header    | start of the packet, zero-padded |
//! IPv4: | zeros | IPv4 header | ICMP header    | start of the packet, zero-padded |
//! ```
//!
//! The zeros are not sent. They add nothing to a checksum, so it can be taken over the whole buffer.

use aya_ebpf::{
    bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
    helpers::generated::{
        bpf_csum_diff, bpf_l4_csum_replace, bpf_skb_adjust_room, bpf_skb_change_tail, bpf_skb_load_bytes,
    },
};
use ebpf_abi::{C_REFUSED, C_VIP_PING};

use crate::{
    counters::count,
    nat::fold16,
    parse::{ICMP, ICMPV6, Packet},
    scratch::{self, IcmpError},
    skb::{ETH, MAX_L4_OFFSET, SHOT, Skb},
    wire,
};

// Each error is the four bytes [ICMP type, ICMP code, ICMPv6 type, ICMPv6 code].
const PORT_UNREACHABLE: u32 = u32::from_be_bytes([3, 3, 1, 4]);
const HOST_UNREACHABLE: u32 = u32::from_be_bytes([3, 1, 1, 3]);
const TOO_BIG: u32 = u32::from_be_bytes([3, 4, 2, 0]);

const TTL: u32 = 64;

/// Where an IPv4 header starts in [`IcmpError::ip`].
const IPV4_START_WORD: usize = wire::IPV6_WORDS - wire::IPV4_WORDS;
/// The length of [`IcmpError::quote`]. It must be a power of two, because [`make_error`] derives a mask from it.
const QUOTE_WORDS: usize = 32;
const _: () = assert!(QUOTE_WORDS.is_power_of_two());

/// Bytes that [`resize`] cuts out behind the Ethernet header. They must include the start of any transport header.
const FRONT_CUT_LEN: u32 = 512;
const _: () = assert!(FRONT_CUT_LEN as usize > MAX_L4_OFFSET);

/// Answers with "fragmentation needed" or "packet too big".
#[inline(always)]
pub(crate) fn too_big(skb: Skb, packet: &Packet, mtu: u32) -> i32 {
    send_error(skb, packet, TOO_BIG, mtu.to_be())
}

/// Like [`too_big`], but the caller sends the error.
#[inline(always)]
pub(crate) fn make_too_big(skb: Skb, v6: bool, mtu: u32) -> bool {
    make_error(skb, v6, TOO_BIG, mtu.to_be())
}

/// Refuses a packet for a service without a backend.
#[inline(always)]
pub(crate) fn refuse(skb: Skb, packet: &Packet) -> i32 {
    count(C_REFUSED);
    port_unreachable(skb, packet)
}

/// Answers with "port unreachable", which a TCP or UDP socket reports as "connection refused".
#[inline(always)]
pub(crate) fn port_unreachable(skb: Skb, packet: &Packet) -> i32 {
    send_error(skb, packet, PORT_UNREACHABLE, 0)
}

/// Answers with "host unreachable".
#[inline(always)]
pub(crate) fn unreachable(skb: Skb, packet: &Packet) -> i32 {
    send_error(skb, packet, HOST_UNREACHABLE, 0)
}

/// Builds and sends an error. A fragment other than the first gets none (RFC 1122 3.2.2).
#[inline(always)]
fn send_error(skb: Skb, packet: &Packet, type_and_code: u32, rest_of_header: u32) -> i32 {
    if packet.is_later_fragment || !make_error(skb, packet.v6, type_and_code, rest_of_header) {
        return SHOT;
    }
    skb.return_to_sender()
}

/// Adds `words` to the one's complement sum `seed`. `T` must consist of 32-bit words.
#[inline(always)]
fn sum<T>(words: &T, seed: u32) -> u32 {
    // SAFETY: the helper only reads `words`, for its own size. The null buffer has length 0.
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

/// Replaces the packet with an error that quotes it, from its receiver to its sender. Returns false on failure.
///
/// `rest_of_header` is the second word of the ICMP header, in network byte order.
#[inline(never)]
fn make_error(skb: Skb, v6: bool, type_and_code: u32, rest_of_header: u32) -> bool {
    // SAFETY: only this function borrows the error.
    let Some(error) = (unsafe { scratch::error() }) else {
        return false;
    };
    let max_quoted_len = size_of_val(&error.quote) as u32;
    // Masking changes no length in `1..=max_quoted_len`, but proves that range to the verifier of Linux 6.1.
    // `black_box` keeps the compiler from dropping the mask.
    let last_quoted_byte = core::hint::black_box((skb.len() - ETH as u32).min(max_quoted_len) - 1);
    let quoted_len = (last_quoted_byte & (max_quoted_len - 1)) + 1;

    error.quote = [0; QUOTE_WORDS];
    // SAFETY: the helper writes `quoted_len` bytes, which is at most the size of `error.quote`.
    if unsafe {
        bpf_skb_load_bytes(
            skb.raw().cast(),
            ETH as u32,
            error.quote.as_mut_ptr().cast(),
            quoted_len,
        )
    } != 0
    {
        return false;
    }

    // Put this family's type and code in the high half. The low half is the checksum, which starts as zero.
    let type_word = if v6 {
        type_and_code << 16
    } else {
        type_and_code & 0xffff_0000
    };
    error.icmp = [type_word.to_be(), rest_of_header];
    if v6 {
        finish_ipv6(error, wire::ICMP_LEN + quoted_len);
    } else {
        finish_ipv4(error, wire::ICMP_LEN + quoted_len);
    }

    let start = (&raw const *error).cast::<u8>();
    let (start, len) = if v6 {
        (start, wire::IPV6_LEN + wire::ICMP_LEN + quoted_len)
    } else {
        (
            start.wrapping_add((wire::IPV6_LEN - wire::IPV4_LEN) as usize),
            wire::IPV4_LEN + wire::ICMP_LEN + quoted_len,
        )
    };
    swap_macs(skb) && resize(skb, ETH as u32 + len) && skb.store_from(ETH as u32, start, len)
}

/// Turns a sum into a checksum, placed in the second half of a header word.
#[inline(always)]
fn checksum_word(sum: u32) -> u32 {
    u32::from(u16::from_be(!fold16(u64::from(sum)))).to_be()
}

/// Writes the IPv4 header and both checksums, for an ICMP message of `len` bytes.
#[inline(always)]
fn finish_ipv4(error: &mut IcmpError, len: u32) {
    let version_and_length = (wire::IPV4_VERSION_IHL | (wire::IPV4_LEN + len)).to_be();
    let id_and_fragment = 0;
    let ttl_and_protocol = (TTL << 24 | ICMP << 16).to_be();
    let source = error.quote[wire::IPV4_DESTINATION_WORD];
    let destination = error.quote[wire::IPV4_SOURCE_WORD];
    error.ip = [
        0,
        0,
        0,
        0,
        0,
        version_and_length,
        id_and_fragment,
        ttl_and_protocol,
        source,
        destination,
    ];
    error.ip[IPV4_START_WORD + wire::IPV4_CHECKSUM_WORD] |= checksum_word(sum(&error.ip, 0));

    // ICMP's checksum excludes the IP header. A finished header sums to zero, so including it does no harm.
    error.icmp[wire::ICMP_CHECKSUM_WORD] |= checksum_word(sum(error, 0));
}

/// Like [`finish_ipv4`], for IPv6.
#[inline(always)]
fn finish_ipv6(error: &mut IcmpError, len: u32) {
    for i in 0..wire::IPV6_ADDRESS_WORDS {
        error.ip[wire::IPV6_SOURCE_WORD + i] = error.quote[wire::IPV6_DESTINATION_WORD + i];
        error.ip[wire::IPV6_DESTINATION_WORD + i] = error.quote[wire::IPV6_SOURCE_WORD + i];
    }

    // The checksum covers a pseudo header (RFC 8200 8.1), which the real header then overwrites.
    error.ip[wire::PSEUDO_LENGTH_WORD] = len.to_be();
    error.ip[wire::PSEUDO_PROTOCOL_WORD] = ICMPV6.to_be();
    error.icmp[wire::ICMP_CHECKSUM_WORD] |= checksum_word(sum(error, 0));

    error.ip[wire::IPV6_VERSION_WORD] = wire::IPV6_VERSION.to_be();
    error.ip[wire::IPV6_LENGTH_WORD] = (len << 16 | ICMPV6 << 8 | TTL).to_be();
}

#[inline(always)]
fn swap_macs(skb: Skb) -> bool {
    match (skb.src_mac(), skb.dst_mac()) {
        (Some(sender), Some(receiver)) => skb.set_macs(&sender, &receiver),
        _ => false,
    }
}

/// Makes the frame `len` bytes long, and returns whether that worked. Only its Ethernet header is kept.
///
/// A packet from a local socket has a pending checksum, which the kernel would later write into the answer. It
/// forgets that checksum once the transport header is cut off (`__skb_postpull_rcsum`). So the frame is first made
/// too long, and then shortened from the front.
#[inline(always)]
fn resize(skb: Skb, len: u32) -> bool {
    // SAFETY: `skb` is this run's context. The helpers may move the packet, and no pointer into it is held.
    unsafe {
        // This fails for a tunnel packet that came over a veth. The result can be ignored, because the next call
        // starts from the frame's actual length.
        bpf_skb_change_tail(skb.raw(), len + FRONT_CUT_LEN, 0);
        let resized_at_front = bpf_skb_adjust_room(skb.raw(), len as i32 - skb.len() as i32, BPF_ADJ_ROOM_MAC, 0) == 0;
        // If the kernel refuses, moving the tail still gives the right length, but cancels no pending checksum.
        resized_at_front || bpf_skb_change_tail(skb.raw(), len, 0) == 0
    }
}

/// Answers an echo request in place. Swapping the ends changes no checksum.
#[inline(never)]
pub(crate) fn echo(skb: Skb, packet: &Packet) -> i32 {
    if !swap_macs(skb) {
        return SHOT;
    }

    let (addrs_offset, request_type, reply_type) = if packet.v6 {
        (
            wire::ETH_LEN + wire::IPV6_SOURCE_OFFSET,
            wire::ICMPV6_ECHO_REQUEST as u16,
            wire::ICMPV6_ECHO_REPLY as u16,
        )
    } else {
        (
            wire::ETH_LEN + wire::IPV4_SOURCE_OFFSET,
            wire::ICMP_ECHO_REQUEST as u16,
            wire::ICMP_ECHO_REPLY as u16,
        )
    };
    let stored = if packet.v6 {
        let swapped = [packet.flow.daddr, packet.flow.saddr];
        skb.store(addrs_offset, &swapped)
    } else {
        let swapped = [
            packet.flow.daddr.w[wire::MAPPED_IPV4_WORD],
            packet.flow.saddr.w[wire::MAPPED_IPV4_WORD],
        ];
        skb.store(addrs_offset, &swapped)
    };

    // The checksum is updated in units of 16 bits, and the type is the high byte of its unit.
    // SAFETY: `skb` is this run's context, the helper checks the offset, and no pointer into the packet is held.
    let checksum_result = unsafe {
        bpf_l4_csum_replace(
            skb.raw(),
            packet.l4 + wire::ICMP_CHECKSUM_OFFSET,
            u64::from((request_type << 8).to_be()),
            u64::from((reply_type << 8).to_be()),
            size_of::<u16>() as u64,
        )
    };
    if !stored || checksum_result != 0 || !skb.store(packet.l4, &(reply_type as u8)) {
        return SHOT;
    }

    count(C_VIP_PING);
    skb.return_to_sender()
}
