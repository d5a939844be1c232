//! Recognises the addresses outside 169.254.0.0/16 at which clouds serve a host's metadata and credentials.
//!
//! `model::link_local` has the same list with the providers' names, and a test in `overlay` compares the two.

use crate::Addr;

/// The only IPv4 address among them, 100.100.100.200.
pub const ALIBABA: u32 = 0x6464_64c8;

/// Whether `address` is one of the IPv6 addresses.
#[inline(always)]
pub const fn is_metadata(address: &Addr) -> bool {
    if address.w[1] | address.w[2] != 0 {
        // Only fd00:a9fe:a9fe::1 has bits in these words. One branch for all four words spares the verifier states.
        let differences = (address.w[0] ^ 0xfd00_a9fe_u32.to_be())
            | (address.w[1] ^ 0xa9fe_0000_u32.to_be())
            | address.w[2]
            | (address.w[3] ^ 1_u32.to_be());
        return differences == 0;
    }

    // For example, fd00:ec2::254 becomes 0xfd00_0ec2_0000_0254.
    let first_and_last = (u32::from_be(address.w[0]) as u64) << 32 | u32::from_be(address.w[3]) as u64;
    matches!(
        first_and_last,
        0xfd00_0ec2_0000_0254
            | 0xfd20_00ce_0000_0254
            | 0xfd00_00c1_a9fe_a9fe
            | 0xfd00_0042_0000_0042
            | 0xfd00_0100_0100_0200
    )
}
