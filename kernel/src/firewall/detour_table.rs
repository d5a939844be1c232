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
use mesh::lower::ipvs::{
    Family,
    rules::{
        Hook, TableName,
        nft::{Comparison, Expression, FlowKey, MetaKey, NftChain, NftRule, Verdict},
    },
};

use super::{
    FirewallError,
    nft::{
        batch::{self, Part},
        clause::{equal, rule},
        encode,
        message::DETOUR_TABLE,
        read,
        uapi::{NFPROTO_IPV4, NFPROTO_IPV6},
    },
};
use crate::netlink::Socket;

/// Right behind conntrack, and before any translation.
const PRIORITY: i32 = libc::NF_IP_PRI_CONNTRACK + 1;
/// `IP_CT_DIR_REPLY` and `IPS_SRC_NAT` of linux/netfilter/nf_conntrack_common.h.
const REPLY_DIRECTION: u8 = 1;
const SNAT_STATUS: u32 = 1 << 4;
const LOOPBACK_IFINDEX: u32 = 1;

/// The tables `netd-detour`, in the namespace of the thread that has opened this.
pub struct DetourTable(Socket);

impl DetourTable {
    pub fn open() -> Result<Self, FirewallError> {
        batch::open().map(DetourTable)
    }

    /// Makes the table exist for these families, and for no other. Returns whether that needed a write.
    pub fn apply(&mut self, families: &[Family]) -> Result<bool, FirewallError> {
        batch::transact(&mut self.0, |socket, _| {
            let mut parts = Vec::new();
            for family in [Family::V4, Family::V6] {
                parts.extend(plan_table(socket, family, families.contains(&family))?);
            }
            Ok(parts)
        })
    }
}

/// Returns the messages that write or delete one family's table, if it is not as wanted.
fn plan_table(socket: &mut Socket, family: Family, is_wanted: bool) -> Result<Vec<Part>, FirewallError> {
    let protocol = match family {
        Family::V4 => NFPROTO_IPV4,
        Family::V6 => NFPROTO_IPV6,
    };
    let chains = build_chains(family);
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

fn build_chains(family: Family) -> [(&'static str, NftChain); 2] {
    // With br_netfilter, a bridge runs the prerouting hooks before the programs see its packets, and never again.
    [("prerouting", Hook::Prerouting), ("input", Hook::Input)].map(|(name, hook)| {
        let mut chain = NftChain::new(TableName::Filter, hook, build_rules(family));
        chain.priority = PRIORITY;
        (name, chain)
    })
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
    let move_to_loopback = [
        Expression::Load(0, octets),
        Expression::Load(4, LOOPBACK_IFINDEX.to_ne_bytes().to_vec()),
        Expression::Duplicate(0, 4),
        Expression::Verdict(Verdict::Drop),
    ];

    vec![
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
            &[&set_mark(MARK_RETURNED), &move_to_loopback],
        ),
    ]
}

fn set_mark(mark: u32) -> [Expression; 2] {
    [Expression::Load(0, mark.to_ne_bytes().to_vec()), Expression::SetMark(0)]
}
