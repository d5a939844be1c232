//! The table `crc_factors`, with which the kernel programs update SCTP's checksum after changing a port.
//!
//! A CRC is linear: changing the first of n words by d changes it by d * x^(32n), modulo its polynomial. User
//! space computes these factors once. Polynomials are bit-reflected, so bit 31 of a word is x^0.

/// The Castagnoli polynomial.
pub const POLYNOMIAL: u32 = 0x82f6_3b78;
/// One cell for each length of a packet, in words.
pub const FACTORS: u32 = 16_384;

/// Returns the table's contents: cell n holds x^(32n), modulo the polynomial.
pub fn factors() -> impl Iterator<Item = u32> {
    const ONE: u32 = 1 << 31;
    core::iter::successors(Some(ONE), |factor| Some(multiply_by_x32(*factor))).take(FACTORS as usize)
}

fn multiply_by_x32(mut value: u32) -> u32 {
    for _ in 0..32 {
        value = (value >> 1) ^ ((value & 1) * POLYNOMIAL);
    }
    value
}
