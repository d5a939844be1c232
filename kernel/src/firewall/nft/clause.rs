//! Helpers that build netd's fixed nf_tables rules.
//!
//! A *clause* is a short run of expressions, typically one that loads a field into a register and one that
//! compares it. All helpers use the first register.

use mesh::lower::ipvs::rules::nft::{Comparison, Expression, Header, MetaKey, NftRule};

/// Offsets of the addresses in the IP headers.
pub(in crate::firewall) const SOURCE_V4: u32 = 12;
pub(in crate::firewall) const DESTINATION_V4: u32 = 16;
pub(in crate::firewall) const SOURCE_V6: u32 = 8;
pub(in crate::firewall) const DESTINATION_V6: u32 = 24;
/// Offsets of the ports in the headers of TCP and UDP.
pub(in crate::firewall) const SOURCE_PORT: u32 = 0;
pub(in crate::firewall) const DESTINATION_PORT: u32 = 2;

/// Joins `clauses` into a rule. `text` is the same rule in nft's syntax.
pub(in crate::firewall) fn rule(text: &str, clauses: &[&[Expression]]) -> NftRule {
    NftRule::new(text, clauses.concat())
}

/// Matches packets whose metadata `key` begins with `bytes`. So a device name without padding is a prefix.
pub(in crate::firewall) fn meta_is(key: MetaKey, bytes: &[u8]) -> [Expression; 2] {
    [Expression::Meta(key, 0), equal(bytes)]
}

/// Loads `length` bytes from `offset` of a packet's header.
pub(in crate::firewall) fn load(header: Header, offset: u32, length: u32) -> Expression {
    Expression::Payload {
        header,
        offset,
        length,
        to: 0,
    }
}

/// Matches if the loaded field equals `bytes`.
pub(in crate::firewall) fn equal(bytes: &[u8]) -> Expression {
    Expression::Compare(0, Comparison::Is, bytes.to_vec())
}
