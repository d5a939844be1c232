//! Helpers that build netd's fixed nf_tables rules.
//!
//! A *clause* is a short run of expressions, typically one that loads a field into a register and one that
//! compares it. All helpers use the first register.

use mesh::rules::nft::{Comparison, Expression, FlowKey, Header, MetaKey, NftRule};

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

/// Matches the packets of flows whose destination was translated.
pub(in crate::firewall) fn has_dnat() -> [Expression; 3] {
    // linux/netfilter/nf_conntrack_common.h
    const IPS_DST_NAT: u32 = 1 << 5;
    has_flow_bit(FlowKey::Status, IPS_DST_NAT)
}

/// Matches the packets that conntrack fits into no flow.
pub(in crate::firewall) fn is_invalid() -> [Expression; 3] {
    const NF_CT_STATE_INVALID_BIT: u32 = 1;
    has_flow_bit(FlowKey::State, NF_CT_STATE_INVALID_BIT)
}

fn has_flow_bit(key: FlowKey, bit: u32) -> [Expression; 3] {
    [
        Expression::Flow(key, 0),
        Expression::And(0, bit.to_ne_bytes().to_vec()),
        Expression::Compare(0, Comparison::IsNot, vec![0; 4]),
    ]
}
