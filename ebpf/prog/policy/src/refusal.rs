//! Turns a task's denied packet into the answer that its socket reports as "connection refused".
//!
//! TCP gets a reset. An ICMP error that arrives during connect(2) would count only after the first retransmission.

use aya_ebpf::{
    bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
    helpers::generated::{bpf_csum_diff, bpf_skb_adjust_room, bpf_skb_change_tail},
};
use packet::{ACK, ETH_P_IPV6, ETHERNET, Headers, ICMP, ICMPV6, Packet, RST, TCP};

const TTL: u32 = 64;
const IPV4_HEADER_LEN: u32 = 20;
const IPV6_HEADER_LEN: u32 = 40;
/// The version, and for IPv4 the header length, in the first word of an IP header.
const IPV4_VERSION_IHL: u32 = 0x4500_0000;
const IPV6_VERSION: u32 = 0x6000_0000;
const TCP_HEADER_WORDS: u32 = 5;
/// Type and code, in the first word of an ICMP header.
const PORT_UNREACHABLE: u32 = 0x0303_0000;
const PORT_UNREACHABLE_V6: u32 = 0x0104_0000;
/// Cutting this much from the front makes the kernel forget a pending checksum (`__skb_postpull_rcsum`).
const CUT: u32 = 512;

/// The answer from its IP header on. An IPv4 header takes the second half of `ip`. Zeros pad `body`, which is
/// always sent whole.
#[repr(C)]
#[derive(Default)]
struct Answer {
    ip: [u32; 10],
    body: [u32; 16],
}

const BODY_LEN: u32 = 64;

/// Overwrites the packet with its refusal, and returns whether that worked.
#[inline(never)]
pub(crate) fn make(packet: Packet, headers: &Headers) -> bool {
    try_make(packet, headers).is_some()
}

#[inline(always)]
fn try_make(packet: Packet, headers: &Headers) -> Option<()> {
    let is_v6 = packet.ethertype() == ETH_P_IPV6;
    let mut answer = Answer::default();
    let protocol = u32::from(if headers.protocol == TCP {
        write_reset(packet, headers, &mut answer.body)?
    } else {
        write_port_unreachable(packet, is_v6, &mut answer.body)?
    });

    // The pseudo header. In IPv4-mapped addresses, the word 0xffff adds nothing to the sum.
    if protocol != ICMP.into() {
        let [a, b, c, d] = headers.destination;
        let [e, f, g, h] = headers.source;
        answer.ip = [BODY_LEN.to_be(), protocol.to_be(), a, b, c, d, e, f, g, h];
    }
    let sum = checksum(&answer);
    // TCP has its checksum at byte 16, ICMP at byte 2.
    if protocol == TCP.into() {
        answer.body[4] = (sum << 16).to_be();
    } else {
        answer.body[0] |= sum.to_be();
    }

    let [to, from] = packet.macs()?;
    packet.set_macs(from, to)?;
    if is_v6 {
        answer.ip[0] = IPV6_VERSION.to_be();
        answer.ip[1] = (BODY_LEN << 16 | protocol << 8 | TTL).to_be();
        resize(packet, ETHERNET + IPV6_HEADER_LEN + BODY_LEN)?;
        return packet.write(ETHERNET, &answer, 0);
    }

    let ip = answer.ip.last_chunk_mut()?;
    *ip = [
        (IPV4_VERSION_IHL | (IPV4_HEADER_LEN + BODY_LEN)).to_be(),
        0,
        (TTL << 24 | protocol << 16).to_be(),
        headers.destination[3],
        headers.source[3],
    ];
    ip[2] |= checksum(ip).to_be();
    resize(packet, ETHERNET + IPV4_HEADER_LEN + BODY_LEN)?;
    packet.write(ETHERNET, ip, 0)?;
    packet.write(ETHERNET + IPV4_HEADER_LEN, &answer.body, 0)
}

/// Writes a TCP reset (RFC 9293 3.10.7.1), and returns its IP protocol. A reset may carry data, here the
/// padding.
#[inline(always)]
fn write_reset(packet: Packet, headers: &Headers, body: &mut [u32; 16]) -> Option<u8> {
    let [ports, sequence, acknowledged]: [u32; 3] = packet.read(headers.transport)?;
    body[0] = ports.rotate_left(16);
    let mut flags = RST;
    if headers.tcp_flags & ACK != 0 {
        body[1] = acknowledged;
    } else {
        body[2] = u32::from_be(sequence).wrapping_add(1).to_be();
        flags |= ACK;
    }
    body[3] = (TCP_HEADER_WORDS << 28 | u32::from(flags) << 16).to_be();
    Some(TCP)
}

/// Writes an ICMP "port unreachable" (RFC 792, RFC 4443), and returns its IP protocol.
#[inline(always)]
fn write_port_unreachable(packet: Packet, is_v6: bool, body: &mut [u32; 16]) -> Option<u8> {
    body[0] = if is_v6 { PORT_UNREACHABLE_V6 } else { PORT_UNREACHABLE }.to_be();

    // Quote as much as the packet has. Each length ends eight bytes into the transport header: behind IPv6 with a
    // fragment header (14 words), behind plain IPv6 (12), or behind IPv4 (7).
    let quote = body.last_chunk_mut::<14>()?;
    if packet.read_into(ETHERNET, quote).is_none()
        && packet.read_into(ETHERNET, quote.first_chunk_mut::<12>()?).is_none()
    {
        packet.read_into(ETHERNET, quote.first_chunk_mut::<7>()?)?;
    }
    Some(if is_v6 { ICMPV6 } else { ICMP })
}

/// Returns the Internet checksum of `words`, in host byte order.
#[inline(always)]
fn checksum<T>(words: &T) -> u32 {
    // SAFETY: readable for its size, which is a multiple of four.
    let sum = unsafe {
        bpf_csum_diff(
            core::ptr::null_mut(),
            0,
            (words as *const T).cast_mut().cast(),
            size_of::<T>() as u32,
            0,
        )
    } as u32;
    let sum = (sum & 0xffff) + (sum >> 16);
    u16::from_be(!(sum + (sum >> 16)) as u16).into()
}

/// Makes the frame `length` bytes long. Only its Ethernet header is kept.
#[inline(always)]
fn resize(packet: Packet, length: u32) -> Option<()> {
    // SAFETY: the context is valid for the whole run.
    unsafe {
        (bpf_skb_change_tail(packet.0, length + CUT, 0) == 0
            && bpf_skb_adjust_room(packet.0, -(CUT as i32), BPF_ADJ_ROOM_MAC, 0) == 0)
            .then_some(())
    }
}
