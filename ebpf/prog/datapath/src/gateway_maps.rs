//! The maps of gateways and of the clients behind them.

use aya_ebpf::{
    btf_maps::{LpmTrie, LruHashMap, lpm_trie::Key},
    macros::btf_map,
};
use ebpf_abi::{
    Flow, Mac,
    gateway::{GatewayKey, GatewayTable, MAX_CLIENTS, MAX_ENTRIES, Place, node_of_mac},
};

use crate::maps::NO_PREALLOC;

#[btf_map(name = "gateways")]
static GATEWAYS: LpmTrie<[u32; 5], Place, MAX_ENTRIES, NO_PREALLOC> = LpmTrie::new();
#[btf_map(name = "gateway_clients")]
static CLIENTS: LruHashMap<Flow, u32, MAX_CLIENTS> = LruHashMap::new();

pub(crate) struct Trie;

impl GatewayTable for Trie {
    #[inline(always)]
    fn find(&self, key: &GatewayKey) -> Option<&Place> {
        GATEWAYS.get(&Key::new(key.prefix_len, key.data))
    }
}

#[inline(always)]
pub(crate) fn remember_key(key: &Flow, ifindex: u32) {
    if find_client(key) != Some(ifindex) {
        // After a failure, the client's next packet tries again.
        let _ = CLIENTS.insert(key, ifindex, 0);
    }
}

/// Returns the veth of the gateway that has forwarded this flow to a VIP.
#[inline(always)]
pub(crate) fn find_client(key: &Flow) -> Option<u32> {
    // SAFETY: the memory of an LRU map's value stays valid for this run.
    CLIENTS.get_ptr(key).map(|ifindex| unsafe { *ifindex })
}

/// Whether the node with the MAC `sender` may open `flow` to a VIP, for a client behind one of its gateways.
#[inline(never)]
pub(crate) fn admits_flow_to_vip(flow: &Flow, vni: u32, sender: &Mac) -> bool {
    Trie.admits_external(vni, node_of_mac(sender), &flow.saddr, !flow.daddr.is_v4())
}
