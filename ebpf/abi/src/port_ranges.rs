//! Encodes ranges of ports as prefixes, so that a longest-prefix-match trie can look them up.
//!
//! A range is split into aligned blocks, as a range of addresses is split into CIDR prefixes. For example,
//! 8000-8011 becomes 8000-8007 and 8008-8011.

use crate::{Addr, SvcKey};

/// The ports of one protocol that share their high bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PortBlock {
    /// The last word of a trie's key: a zero, the protocol, and the lowest port as on the wire.
    pub word: u32,
    /// Low bits of the port that may have any value.
    pub free_bits: u32,
}

impl PortBlock {
    /// Returns the block of a single port, which is given in network byte order.
    #[inline(always)]
    pub const fn single(proto: u8, port: u16) -> Self {
        let [high, low] = port.to_ne_bytes();
        PortBlock {
            word: u32::from_ne_bytes([0, proto, high, low]),
            free_bits: 0,
        }
    }

    /// The blocks that make up a range: 30 at most.
    pub fn covering(proto: u8, first: u16, last: u16) -> impl Iterator<Item = Self> {
        let mut next = u32::from(first);
        core::iter::from_fn(move || {
            // Take the largest block that fits the rest of the range and is aligned at `next`.
            let remaining = (u32::from(last) + 1).checked_sub(next)?;
            let free_bits = remaining.checked_ilog2()?.min(next.trailing_zeros());
            let word = Self::single(proto, (next as u16).to_be()).word;
            next += 1 << free_bits;
            Some(PortBlock { word, free_bits })
        })
    }
}

/// Returns the handle that names a service's entry for ranges in the map `services`. All its ranges of one
/// publishing mode share that entry, so a range can change without disturbing its flows.
pub const fn handle(service: u32, host_mode: bool) -> u32 {
    1 << 31 | service << 1 | host_mode as u32
}

/// Returns the index of the service that a [`handle`] names, or `None` if `value` is no handle.
pub fn service_of_handle(value: u32) -> Option<u32> {
    value.checked_sub(handle(0, false)).map(|rest| rest >> 1)
}

impl SvcKey {
    /// Puts a [`handle`] in the place of port and protocol. The handle's top bit keeps it apart from all real
    /// protocols.
    #[inline(always)]
    pub const fn set_handle(&mut self, handle: u32) {
        self.port = handle as u16;
        self.proto = (handle >> 16) as u16;
    }
}

/// Returns the placeholder that stands in keys for every address within a prefix of the host's `local`
/// routes. It is a multicast address of a reserved scope.
#[inline(always)]
pub const fn routed_address(v6: bool) -> Addr {
    Addr {
        w: [u32::MAX, 0, 0, v6 as u32],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_cover_exactly_their_range() {
        for (first, last) in [(1, 65_534), (1, 65_535), (10_000, 30_000), (80, 80), (16_384, 32_767)] {
            let mut next = u32::from(first);
            for block in PortBlock::covering(17, first, last) {
                assert_eq!(u32::from_be(block.word), 17 << 16 | next);
                assert!(next.trailing_zeros() >= block.free_bits);
                next += 1 << block.free_bits;
            }
            assert_eq!(next, u32::from(last) + 1);
            assert!(PortBlock::covering(17, first, last).count() <= 30);
        }
    }
}
