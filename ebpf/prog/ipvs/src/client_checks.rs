//! Refuses the clients that a stopped node has admitted by an outdated allow list (`mesh/src/client_checks.rs`).

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{LpmTrie, lpm_trie::Key},
    macros::btf_map,
};
use ebpf_abi::{
    Addr,
    client_checks::{CheckKey, ClientChecks, MAX_ENTRIES},
    ipvs::{FlowKey, HERE},
};

use crate::gateway;

#[btf_map(name = "client_checks")]
static CHECKS: LpmTrie<[u32; 6], u32, MAX_ENTRIES, { BPF_F_NO_PREALLOC as usize }> = LpmTrie::new();

struct Trie;

impl ClientChecks for Trie {
    #[inline(always)]
    fn find(&self, key: &CheckKey) -> u32 {
        CHECKS.get(&Key::new(key.prefix_len, key.data)).copied().unwrap_or(0)
    }
}

/// Whether to drop the first packet of a flow that has entered at the node `ingress`.
///
/// If that node has a gateway, the client may have called the VIP, to which no allow list applies.
#[inline(always)]
pub(crate) fn refuses(key: &FlowKey, ingress: u32) -> bool {
    ingress != HERE && is_excluded(key, ingress) && !gateway::admits_balanced_flow(key, ingress)
}

#[inline(never)]
fn is_excluded(key: &FlowKey, ingress: u32) -> bool {
    Trie.excludes(ingress, &Addr { w: key.client }, &Addr { w: key.task })
}
