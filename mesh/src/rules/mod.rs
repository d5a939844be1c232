//! The packet rules of both data paths as data, and their lowering to nf_tables and iptables.
//!
//! [`HostRules`] and [`SandboxRules`] produce the [`Rules`] of the host's namespace and of a network's on the IPVS data
//! path, and [`EbpfHostRules`] those of the host with eBPF. With nf_tables, everything that grows with services is in
//! maps. With iptables-legacy it is a tree of chains, so a packet passes dozens of rules instead of thousands.
//!
//! Each lowering has a `change` function that diffs observed against wanted state. `tests/snapshots` shows both forms
//! in full.
//!
//! On the eBPF data path, the rules that change with services and tasks stand in side tables, so that their changes
//! leave the table `inet netd` alone. `OwnTable` in `kernel` lists them.
//!
//! # Restarts and upgrades
//!
//! netd compares chains, rule comments and set elements before it writes, so a restart writes nothing. If only elements
//! differ, it changes those. Otherwise it replaces the table in one transaction, and connections keep their entries in
//! conntrack. So if a comment, a chain or a set's type changes in the snapshots, each node replaces that table once, at
//! its upgrade.
//!
//! Keep the names of tables, chains and sets. Operators' scripts and the previous release look for them.
//!
//! # Adding a rule
//!
//! 1. Write it in the module of its topic in `host`, as matches and an action.
//! 2. Call it from `host/ipvs.rs`, from `host/ebpf.rs`, or from both. These two files put the rules in order.
//! 3. If it needs a new match or action, give that an arm in `nft/lower/expressions.rs` and in `iptables/mod.rs`.
//!    iptables has no `ToListed`, `NotListed` or `Device::PrefixExcept`, so on IPVS a rule with one of them needs the
//!    match `Nftables`.
//! 4. Review the changed snapshots.

mod host;
pub mod iptables;
pub mod nft;
mod rule;
mod sandbox;
#[cfg(test)]
mod tests;

pub use host::{
    Allow, EbpfHostRules, EgressRules, ForwardingRules, HostNetwork, HostRules, ProxyRules, Published, PublishedRange,
    SubnetRules, TunnelRules, WireguardRules,
};
pub use rule::{
    Action, Device, Hook, List, ListEntry, ListKey, ListValue, Match, Rule, Rules, TableName, Transport, ValueKind,
    families_of,
};
pub use sandbox::{Destination, KeptPortRules, NodeRange, SandboxRules};

/// The hash in the comment of a rule or chain: 64-bit FNV-1a (draft-eastlake-fnv), as text.
fn fingerprint<'a>(parts: impl IntoIterator<Item = &'a str>) -> String {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x100_0000_01b3;

    // A zero byte ends each part, so that the boundaries between the parts affect the hash.
    let bytes = parts.into_iter().flat_map(|part| part.bytes().chain([0]));
    let hash = bytes.fold(FNV_OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)
    });
    format!("{OWNER}{hash:016x}")
}

/// Prefix of netd's rule comments; sixteen hexadecimal digits follow.
pub const OWNER: &str = "netd:";

/// Whether a comment is one of netd's.
pub fn is_ours(comment: &str) -> bool {
    comment
        .strip_prefix(OWNER)
        .is_some_and(|hash| hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
}
