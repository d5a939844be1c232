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
const HEADER: u32 = 12;

#[btf_map(name = "crc_factors")]
static FACTORS: Array<u32, { crc32c::FACTORS as usize }> = Array::new();

/// `changed` is the XOR of the old and the new ports, as on the wire.
#[inline(never)]
pub(crate) fn update_checksum(skb: Skb, p: &Packet, changed: u32) -> bool {
    let (length_at, start) = if p.v6 { (ETH + 4, ETH + 40) } else { (ETH + 2, ETH) };
    let (mut length, mut crc) = (0u16, 0u32);
    if !skb.load(length_at as u32, &mut length) || !skb.load(p.l4 + 8, &mut crc) {
        return false;
    }
    // A local socket leaves the field zero, and the last device computes it.
    if crc == 0 {
        return true;
    }
    let here = (start as u32 + u32::from(u16::from_be(length))).wrapping_sub(p.l4);
    // A first fragment does not tell the whole length. But a sender fragments only a single chunk that is too large.
    skb.load(p.l4 + HEADER + 2, &mut length);
    // Chunks are padded to whole words.
    let words = here.max(HEADER + u32::from(u16::from_be(length)) + 3) / 4;
    let Some(factor) = FACTORS.get(words) else { return false };
    crc ^= crc_multiply(changed, *factor);
    skb.store(p.l4 + 8, &crc)
}

/// A global function, so that the verifier follows the loop only once.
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
