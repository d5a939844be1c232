//! Ranges of ports as prefixes in an LPM trie.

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
    /// `port` is as on the wire.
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
            let free_bits = (u32::from(last) + 1)
                .checked_sub(next)?
                .checked_ilog2()?
                .min(next.trailing_zeros());
            let word = Self::single(proto, (next as u16).to_be()).word;
            next += 1 << free_bits;
            Some(PortBlock { word, free_bits })
        })
    }
}

/// Names the entry in `services` that all ranges of a service and mode share. So a range can change under its flows.
pub const fn handle(service: u32, host_mode: bool) -> u32 {
    1 << 31 | service << 1 | host_mode as u32
}

impl SvcKey {
    /// Puts a [`handle`] in the place of port and protocol. No protocol has its top bit.
    #[inline(always)]
    pub const fn set_handle(&mut self, handle: u32) {
        self.port = handle as u16;
        self.proto = (handle >> 16) as u16;
    }
}

/// In keys, it stands for all addresses of a family's `local` routes with a prefix. It has a reserved multicast scope.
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
