//! Changes the client's port in a packet, and the checksum that covers it.
//!
//! The program does this for a flow whose port collides with another flow's. A result of `None` means that
//! the packet could not be changed, and must be dropped.

use aya_ebpf::{
    bindings::{BPF_CSUM_LEVEL_INC, BPF_F_MARK_MANGLED_0, BPF_F_RECOMPUTE_CSUM},
    helpers::generated::{bpf_csum_level, bpf_l4_csum_replace},
};
use packet::{Content, ETH_P_IPV6, Headers, Packet, SCTP, UDP};

use crate::maps::FACTORS;

/// CRC32c, reflected: bit 31 of a word is x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// Bytes before the first chunk of SCTP.
const SCTP_HEADER: u32 = 12;

// Offsets of the checksums in their headers.
const ICMP_CHECKSUM: u32 = 2;
const UDP_CHECKSUM: u32 = 6;
const SCTP_CHECKSUM: u32 = 8;
const TCP_CHECKSUM: u32 = 16;

/// Writes the source or the destination port. In an ICMP error, that is a port of the quoted packet.
#[inline(always)]
pub(crate) fn client_port(packet: Packet, headers: &Headers, is_source: bool, port: u16) -> Option<()> {
    let offset = headers.transport + if is_source { 0 } else { 2 };
    let old: u16 = packet.read(offset)?;
    let (checksum_offset, flags) = match headers.protocol {
        _ if headers.icmp != 0 => (headers.icmp + ICMP_CHECKSUM, 0),
        SCTP => {
            packet.write(offset, &port, BPF_F_RECOMPUTE_CSUM)?;
            return update_crc(packet, headers, u32::from(old ^ port) << if is_source { 0 } else { 16 });
        }
        UDP => (headers.transport + UDP_CHECKSUM, BPF_F_MARK_MANGLED_0),
        _ => (headers.transport + TCP_CHECKSUM, 0),
    };

    // SAFETY: the call takes no pointer but the context. The low bits of the flags are the field's size.
    if unsafe { bpf_l4_csum_replace(packet.0, checksum_offset, old.into(), port.into(), u64::from(flags | 2)) } != 0 {
        return None;
    }
    packet.write(offset, &port, 0)
}

/// Marks the checksum of an ICMPv6 error as verified.
///
/// IPVS in Linux 6.1 verifies it without the pseudo-header, and so drops a backend's correct error
/// (`handle_response_icmp`, net/netfilter/ipvs/ip_vs_core.c).
#[inline(always)]
pub(crate) fn skip_icmpv6_checksum(packet: Packet, content: Content) {
    if content == Content::Error && packet.ethertype() == ETH_P_IPV6 {
        // SAFETY: the call takes no pointer but the context.
        unsafe { bpf_csum_level(packet.0, BPF_CSUM_LEVEL_INC.into()) };
    }
}

/// Updates SCTP's checksum. A CRC is linear: changing the first of n words by `changed` changes it by
/// `changed` * x^(32n).
#[inline(always)]
fn update_crc(packet: Packet, headers: &Headers, changed: u32) -> Option<()> {
    let mut crc: u32 = packet.read(headers.transport + SCTP_CHECKSUM)?;
    // A local socket leaves the field zero, and the last device computes it.
    if crc == 0 {
        return Some(());
    }

    // A first fragment does not tell the whole length. But a sender fragments only a single chunk that is too large.
    let chunk_len = u32::from(u16::from_be(packet.read(headers.transport + SCTP_HEADER + 2)?));
    let words = headers
        .end
        .wrapping_sub(headers.transport)
        .max(SCTP_HEADER + chunk_len + 3)
        / 4;
    crc ^= crc_multiply(changed, *FACTORS.get(words)?);
    packet.write(headers.transport + SCTP_CHECKSUM, &crc, BPF_F_RECOMPUTE_CSUM)
}

/// Multiplies two polynomials modulo that of CRC32c. It is a global function, so that the verifier follows
/// the loop only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn crc_multiply(a: u32, b: u32) -> u32 {
    // Opaque, or the compiler turns each multiplication by a bit into a branch that the verifier must follow.
    let one = core::hint::black_box(1);
    let mut product = 0u32;
    for bit in 0..core::hint::black_box(32u64) {
        product = (product >> 1) ^ ((product & one) * POLYNOMIAL) ^ ((a >> bit & one) * b);
    }
    product
}
