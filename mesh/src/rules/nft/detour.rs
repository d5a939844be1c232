//! The rules that return a packet to the eBPF programs, once the kernel has reassembled it and conntrack has seen it.
//!
//! See `netd/reconcile/src/ebpf/detour.rs`. `dup` does not exist in the family `inet`, so each IP version has a table:
//!
//! ```text
//! table ip netd-detour {
//!   chain prerouting { type filter hook prerouting priority -199;
//!     meta mark != 0x63000000 accept
//!     ct direction reply ct status snat meta mark set 0 accept
//!     meta mark set 0x63000001 dup to 127.0.0.1 device "lo" drop }
//!   chain input { type filter hook input priority -199; the same rules }
//! }
//! ```

use std::net::{Ipv4Addr, Ipv6Addr};

use ebpf_abi::detour::{MARK_OUTBOUND, MARK_RETURNED};

use super::{
    Comparison, Expression, FlowKey, Header, MetaKey, NftChain, NftRule, NftTable, Verdict,
    clause::{CONNTRACK_PRIORITY, ORIGINAL_DIRECTION, REPLY_DIRECTION, equal, load, meta_is, rule},
    lower::compile_match,
};
use crate::{
    Family,
    rules::{Hook, Match, TableName},
};

/// Right behind conntrack, and before any translation.
const PRIORITY: i32 = CONNTRACK_PRIORITY + 1;
/// `IPS_SRC_NAT` of linux/netfilter/nf_conntrack_common.h.
const SNAT_STATUS: u32 = 1 << 4;
const LOOPBACK_IFINDEX: u32 = 1;
/// The protocol numbers (IANA), and the types of an echo request (RFC 792, RFC 4443).
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
const ICMP_ECHO: u8 = 8;
const ICMPV6_ECHO_REQUEST: u8 = 128;

/// Builds the table of one family.
///
/// It also returns the ICMP errors about filtered ports (`mesh/src/filtered_ports.rs`).
pub fn detour_table(family: Family) -> NftTable {
    let mut table = NftTable::default();
    // With br_netfilter, a bridge runs the prerouting hooks before the programs see its packets, and never again.
    for (name, hook) in [("prerouting", Hook::Prerouting), ("input", Hook::Input)] {
        let chain = NftChain {
            priority: PRIORITY,
            ..NftChain::new(TableName::Filter, hook, build_rules(family))
        };
        table.chains.insert(name.to_owned(), chain);
    }
    table
}

fn build_rules(family: Family) -> Vec<NftRule> {
    let accept = [Expression::Verdict(Verdict::Accept)];
    let is_unmarked = [
        Expression::Meta(MetaKey::Mark, 0),
        Expression::Compare(0, Comparison::IsNot, MARK_OUTBOUND.to_ne_bytes().to_vec()),
    ];
    let is_masqueraded_reply = [
        Expression::Flow(FlowKey::Direction, 0),
        equal(&[REPLY_DIRECTION]),
        Expression::Flow(FlowKey::Status, 0),
        Expression::And(0, SNAT_STATUS.to_ne_bytes().to_vec()),
        Expression::Compare(0, Comparison::IsNot, vec![0; 4]),
    ];

    let (loopback, octets) = match family {
        Family::V4 => ("127.0.0.1", Ipv4Addr::LOCALHOST.octets().to_vec()),
        Family::V6 => ("::1", Ipv6Addr::LOCALHOST.octets().to_vec()),
    };
    // An IPv6 address fills the first four registers.
    let copy_to_loopback = [
        Expression::Load(0, octets),
        Expression::Load(4, LOOPBACK_IFINDEX.to_ne_bytes().to_vec()),
        Expression::Duplicate(0, 4),
    ];

    let mut rules = vec![
        rule(
            &format!("meta mark != {MARK_OUTBOUND:#x} accept"),
            &[&is_unmarked, &accept],
        ),
        rule(
            "ct direction reply ct status snat meta mark set 0 accept",
            &[&is_masqueraded_reply, &set_mark(0), &accept],
        ),
        rule(
            &format!("meta mark set {MARK_RETURNED:#x} dup to {loopback} device lo drop"),
            &[
                &set_mark(MARK_RETURNED),
                &copy_to_loopback,
                &[Expression::Verdict(Verdict::Drop)],
            ],
        ),
    ];

    // With br_netfilter, a bridge translates such an error before the programs can take it.
    let text = format!("icmp ct status dnat ct direction original dup to {loopback} device lo");
    rules.insert(0, rule(&text, &[&is_error_from_client(family), &copy_to_loopback]));
    rules
}

/// Matches ICMP on its way to a translated destination, except for echo requests.
fn is_error_from_client(family: Family) -> Vec<Expression> {
    let (protocol, echo_request) = match family {
        Family::V4 => (ICMP, ICMP_ECHO),
        Family::V6 => (ICMPV6, ICMPV6_ECHO_REQUEST),
    };
    let mut clause = meta_is(MetaKey::Transport, &[protocol]).to_vec();
    clause.extend([
        load(Header::Transport, 0, 1),
        Expression::Compare(0, Comparison::IsNot, vec![echo_request]),
    ]);
    clause.extend(compile_match(&Match::Translated));
    clause.extend([Expression::Flow(FlowKey::Direction, 0), equal(&[ORIGINAL_DIRECTION])]);
    clause
}

fn set_mark(mark: u32) -> [Expression; 2] {
    [Expression::Load(0, mark.to_ne_bytes().to_vec()), Expression::SetMark(0)]
}
