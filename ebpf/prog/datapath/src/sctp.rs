//! Updates SCTP's CRC32c for changed ports. It covers no addresses (RFC 9260 6.8).
//!
//! A CRC is linear. Changing the first word of n bytes by d changes it by d * x^(8n), modulo its polynomial.

use aya_ebpf::{btf_maps::Array, macros::btf_map};
use ebpf_abi::crc32c;

use crate::{
    parse::Packet,
    skb::{ETH, Skb},
};

/// Bytes before the first chunk.
const COMMON_HEADER_LEN: u32 = 12;
const VERIFICATION_TAG_OFFSET: u32 = 4;
const CHECKSUM_OFFSET: u32 = 8;
const CHUNK_LENGTH_OFFSET: u32 = 2;

#[btf_map(name = "crc_factors")]
static FACTORS: Array<u32, { crc32c::FACTORS as usize }> = Array::new();

/// Whether an SCTP packet opens an association. Only an INIT has the verification tag 0 (RFC 9260 8.5.1).
#[inline(never)]
pub(crate) fn is_init(skb: Skb, packet: &Packet) -> bool {
    let mut tag = 0u32;
    !packet.is_later_fragment && skb.load(packet.l4 + VERIFICATION_TAG_OFFSET, &mut tag) && tag == 0
}

/// Updates the checksum, and returns false on failure. `changed` is the XOR of the old and the new ports, as
/// on the wire.
#[inline(never)]
pub(crate) fn update_checksum(skb: Skb, packet: &Packet, changed: u32) -> bool {
    // IPv6's length field leaves out the fixed header, and IPv4's includes it.
    let (length_offset, counted_from) = if packet.v6 { (ETH + 4, ETH + 40) } else { (ETH + 2, ETH) };
    let mut length = 0u16;
    let mut crc = 0u32;
    if !skb.load(length_offset as u32, &mut length) || !skb.load(packet.l4 + CHECKSUM_OFFSET, &mut crc) {
        return false;
    }
    // A local socket leaves the field zero, and the last device computes it.
    if crc == 0 {
        return true;
    }

    let len_in_packet = (counted_from as u32 + u32::from(u16::from_be(length))).wrapping_sub(packet.l4);
    // A first fragment does not tell the whole length. But a sender fragments only a single chunk that is too large.
    skb.load(packet.l4 + COMMON_HEADER_LEN + CHUNK_LENGTH_OFFSET, &mut length);
    // Chunks are padded to whole words.
    let words = len_in_packet.max(COMMON_HEADER_LEN + u32::from(u16::from_be(length)) + 3) / 4;

    let Some(factor) = FACTORS.get(words) else { return false };
    crc ^= crc_multiply(changed, *factor);
    skb.store(packet.l4 + CHECKSUM_OFFSET, &crc)
}

/// Multiplies two polynomials modulo that of CRC32c. It is a global function, so that the verifier follows
/// the loop only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn crc_multiply(a: u32, b: u32) -> u32 {
    // Opaque, or the compiler turns each multiplication by a bit into a branch that the verifier must follow.
    let one = core::hint::black_box(1);
    let mut product = 0u32;
    // Opaque too: unrolled, the loop would keep all partial products on the stack.
    for bit in 0..core::hint::black_box(32u64) {
        product = (product >> 1) ^ ((product & one) * crc32c::POLYNOMIAL) ^ ((a >> bit & one) * b);
    }
    product
}
