//! Helpers for the rules that only nf_tables can express.
//!
//! A *clause* is a short run of expressions, typically one that loads a field into a register and one that
//! compares it. All helpers use the first register.

use super::{Comparison, Expression, Header, MetaKey, NftRule};
use crate::Family;

/// Offsets of the addresses in the IP headers (RFC 791, RFC 8200).
pub const SOURCE_V4: u32 = 12;
pub const DESTINATION_V4: u32 = 16;
pub const SOURCE_V6: u32 = 8;
pub const DESTINATION_V6: u32 = 24;
/// Offsets of the ports in the headers of TCP, UDP and SCTP.
pub const SOURCE_PORT: u32 = 0;
pub const DESTINATION_PORT: u32 = 2;

/// `NF_IP_PRI_CONNTRACK`, `NF_IP_PRI_NAT_DST` and `NF_IP_PRI_NAT_SRC` of linux/netfilter_ipv4.h.
pub(super) const CONNTRACK_PRIORITY: i32 = -200;
pub(super) const DNAT_PRIORITY: i32 = -100;
pub(super) const SNAT_PRIORITY: i32 = 100;
/// `IP_CT_DIR_ORIGINAL` and `IP_CT_DIR_REPLY` of linux/netfilter/nf_conntrack_tuple_common.h.
pub(super) const ORIGINAL_DIRECTION: u8 = 0;
pub(super) const REPLY_DIRECTION: u8 = 1;

/// Joins `clauses` into a rule. `text` is the same rule in nft's syntax.
pub fn rule(text: &str, clauses: &[&[Expression]]) -> NftRule {
    NftRule::new(text, clauses.concat())
}

/// Matches packets whose metadata `key` begins with `bytes`. So a device name without padding is a prefix.
pub fn meta_is(key: MetaKey, bytes: &[u8]) -> [Expression; 2] {
    [Expression::Meta(key, 0), equal(bytes)]
}

/// Loads `length` bytes from `offset` of a packet's header.
pub fn load(header: Header, offset: u32, length: u32) -> Expression {
    Expression::Payload {
        header,
        offset,
        length,
        to: 0,
    }
}

/// Matches if the loaded field equals `bytes`.
pub fn equal(bytes: &[u8]) -> Expression {
    Expression::Compare(0, Comparison::Is, bytes.to_vec())
}

/// Matches the packets of one family.
pub fn is_family(family: Family) -> [Expression; 2] {
    // linux/netfilter.h
    const NFPROTO_IPV4: u8 = 2;
    const NFPROTO_IPV6: u8 = 10;

    let number = match family {
        Family::V4 => NFPROTO_IPV4,
        Family::V6 => NFPROTO_IPV6,
    };
    meta_is(MetaKey::Family, &[number])
}
