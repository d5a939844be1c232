//! The rules that return a packet to the eBPF programs, once the kernel has reassembled it and conntrack has seen it.
//!
//! See docs/design/detour.md. `dup` does not exist in the family `inet`, so each IP version has a table:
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
use mesh::{
    Family,
    rules::{
        Hook, TableName,
        nft::{Comparison, Expression, FlowKey, Header, MetaKey, NftChain, NftRule, Verdict},
    },
};

use super::{
    FirewallError,
    nft::{
        batch::{self, Part},
        clause::{equal, has_dnat, load, meta_is, rule},
        encode,
        message::DETOUR_TABLE,
        read,
        uapi::{IP_CT_DIR_ORIGINAL, NFPROTO_IPV4, NFPROTO_IPV6},
    },
};
use crate::netlink::Socket;

/// Right behind conntrack, and before any translation.
const PRIORITY: i32 = libc::NF_IP_PRI_CONNTRACK + 1;
/// `IP_CT_DIR_REPLY` and `IPS_SRC_NAT` of linux/netfilter/nf_conntrack_common.h.
const REPLY_DIRECTION: u8 = 1;
const SNAT_STATUS: u32 = 1 << 4;
const LOOPBACK_IFINDEX: u32 = 1;
const ICMP_ECHO: u8 = 8;
const ICMPV6_ECHO_REQUEST: u8 = 128;

/// The tables `netd-detour`, in the namespace of the thread that has opened this.
pub struct DetourTable(Socket);

impl DetourTable {
    pub fn open() -> Result<Self, FirewallError> {
        batch::open().map(DetourTable)
    }

    /// Makes the table exist for these families, and for no other. Returns whether that needed a write.
    ///
    /// With `filters_ports`, it also returns the ICMP errors about filtered ports (docs/design/filtered-ports.md).
    pub fn apply(&mut self, families: &[Family], filters_ports: bool) -> Result<bool, FirewallError> {
        batch::transact(&mut self.0, |socket, _| {
            let mut parts = Vec::new();
            for family in [Family::V4, Family::V6] {
                parts.extend(plan_table(socket, family, families.contains(&family), filters_ports)?);
            }
            Ok(parts)
        })
    }
}

/// Returns the messages that write or delete one family's table, if it is not as wanted.
fn plan_table(
    socket: &mut Socket,
    family: Family,
    is_wanted: bool,
    filters_ports: bool,
) -> Result<Vec<Part>, FirewallError> {
    let protocol = match family {
        Family::V4 => NFPROTO_IPV4,
        Family::V6 => NFPROTO_IPV6,
    };
    let chains = build_chains(family, filters_ports);
    let rules = chains.iter().flat_map(|(_, chain)| &chain.rules);
    let comments = rules.map(|rule| &rule.comment);

    let parts = match (read::rule_comments_in(socket, protocol, DETOUR_TABLE)?, is_wanted) {
        (None, false) => Vec::new(),
        (Some(_), false) => vec![encode::delete_table(DETOUR_TABLE)],
        (Some(existing), true) if existing.iter().eq(comments) => Vec::new(),
        (existing, true) => encode::plain_table(DETOUR_TABLE, existing.is_some(), &chains),
    };
    Ok(parts.into_iter().map(|part| part.in_family(protocol)).collect())
}

fn build_chains(family: Family, filters_ports: bool) -> [(&'static str, NftChain); 2] {
    // With br_netfilter, a bridge runs the prerouting hooks before the programs see its packets, and never again.
    [("prerouting", Hook::Prerouting), ("input", Hook::Input)].map(|(name, hook)| {
        let mut chain = NftChain::new(TableName::Filter, hook, build_rules(family, filters_ports));
        chain.priority = PRIORITY;
        (name, chain)
    })
}

fn build_rules(family: Family, filters_ports: bool) -> Vec<NftRule> {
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
    if filters_ports {
        // With br_netfilter, a bridge translates such an error before the programs can take it.
        let text = format!("icmp ct status dnat ct direction original dup to {loopback} device lo");
        rules.insert(0, rule(&text, &[&is_error_from_client(family), &copy_to_loopback]));
    }
    rules
}

/// Matches ICMP on its way to a translated destination, except for echo requests.
fn is_error_from_client(family: Family) -> Vec<Expression> {
    let (protocol, echo_request) = match family {
        Family::V4 => (libc::IPPROTO_ICMP, ICMP_ECHO),
        Family::V6 => (libc::IPPROTO_ICMPV6, ICMPV6_ECHO_REQUEST),
    };
    let mut clause = meta_is(MetaKey::Transport, &[protocol as u8]).to_vec();
    clause.extend([
        load(Header::Transport, 0, 1),
        Expression::Compare(0, Comparison::IsNot, vec![echo_request]),
    ]);
    clause.extend(has_dnat());
    clause.extend([Expression::Flow(FlowKey::Direction, 0), equal(&[IP_CT_DIR_ORIGINAL])]);
    clause
}

fn set_mark(mark: u32) -> [Expression; 2] {
    [Expression::Load(0, mark.to_ne_bytes().to_vec()), Expression::SetMark(0)]
}
