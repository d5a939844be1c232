//! Builds fixed rules from clauses.

use mesh::lower::ipvs::rules::nft::{Comparison, Expression, Header, MetaKey, NftRule};

/// Offsets of the addresses in the IP headers.
pub(in crate::firewall) const SOURCE_V4: u32 = 12;
pub(in crate::firewall) const DESTINATION_V4: u32 = 16;
pub(in crate::firewall) const SOURCE_V6: u32 = 8;
pub(in crate::firewall) const DESTINATION_V6: u32 = 24;

pub(in crate::firewall) fn rule(text: &str, clauses: &[&[Expression]]) -> NftRule {
    NftRule::new(text, clauses.concat())
}

/// Compares only the first `bytes.len()` bytes, so a device name without padding is a prefix.
pub(in crate::firewall) fn meta_is(key: MetaKey, bytes: &[u8]) -> [Expression; 2] {
    [Expression::Meta(key, 0), equal(bytes)]
}

pub(in crate::firewall) fn load(header: Header, offset: u32, length: u32) -> Expression {
    Expression::Payload {
        header,
        offset,
        length,
        to: 0,
    }
}

pub(in crate::firewall) fn equal(bytes: &[u8]) -> Expression {
    Expression::Compare(0, Comparison::Is, bytes.to_vec())
}
