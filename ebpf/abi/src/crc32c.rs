//! The array `crc_factors`, with which the programs update SCTP's checksum. Bit 31 of a word is x^0.

pub const POLYNOMIAL: u32 = 0x82f6_3b78;
/// One cell for each length of a packet, in words.
pub const FACTORS: u32 = 16_384;

/// The contents: cell n holds x^(32n), modulo the polynomial.
pub fn factors() -> impl Iterator<Item = u32> {
    let times_x = |a: u32, _| (a >> 1) ^ ((a & 1) * POLYNOMIAL);
    core::iter::successors(Some(1 << 31), move |a| Some((0..32).fold(*a, times_x))).take(FACTORS as usize)
}
