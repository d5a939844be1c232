//! Refuses the clients that a stopped node has admitted by an outdated allow list (`mesh/src/client_checks.rs`).

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{LpmTrie, lpm_trie::Key},
    macros::btf_map,
};
use ebpf_abi::{
    Addr, Flow, Mac,
    client_checks::{CheckKey, ClientChecks, MAX_ENTRIES},
    gateway::node_of_mac,
};

use crate::{gateway_maps, proxy_ports};

#[btf_map(name = "client_checks")]
static CHECKS: LpmTrie<[u32; 6], u32, MAX_ENTRIES, { BPF_F_NO_PREALLOC as usize }> = LpmTrie::new();

struct Trie;

impl ClientChecks for Trie {
    #[inline(always)]
    fn find(&self, key: &CheckKey) -> u32 {
        CHECKS.get(&Key::new(key.prefix_len, key.data)).copied().unwrap_or(0)
    }
}

/// Whether to drop the first packet of `flow`, which the node with the MAC `sender` has brought to a local `backend`.
#[inline(always)]
pub(crate) fn refuses(flow: &Flow, backend: &Addr, sender: &Mac) -> bool {
    if !is_excluded(&flow.saddr, backend, sender) {
        return false;
    }

    // A client behind a gateway calls the VIP, to which no allow list applies. IPVS has replaced that address already.
    let may_have_called_vip = proxy_ports::is_overlay_address(&flow.daddr);
    !(may_have_called_vip && gateway_maps::admits_flow_to_vip(flow, flow.vni(), sender))
}

#[inline(never)]
fn is_excluded(client: &Addr, backend: &Addr, sender: &Mac) -> bool {
    Trie.excludes(node_of_mac(sender), client, backend)
}
