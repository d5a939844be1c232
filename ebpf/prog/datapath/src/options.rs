//! Reads the options of services and networks: allow lists, weights, timeouts.
//!
//! netd writes all options of services into one longest-prefix trie, in which an [`OptionKey`] names the
//! service and the kind of option. Idle timeouts belong to a network, and are keyed by its VNI.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{HashMap, LpmTrie, lpm_trie::Key},
    macros::btf_map,
};
use ebpf_abi::{
    Backend, SvcVal,
    flow_state::{IdleTimeouts, exceeds},
    options::OptionKey,
    size,
};

use crate::parse::Packet;

const NO_PREALLOC: usize = BPF_F_NO_PREALLOC as usize;

#[btf_map(name = "options")]
static OPTIONS: LpmTrie<[u32; 6], u32, { size::OPTIONS as usize }, NO_PREALLOC> = LpmTrie::new();
#[btf_map(name = "timeouts")]
static TIMEOUTS: HashMap<u32, IdleTimeouts, { size::POOLS as usize }, NO_PREALLOC> = HashMap::new();

/// Returns the value of an option, or 0 if it is not set.
#[inline(always)]
pub(crate) fn get(key: &OptionKey) -> u32 {
    const { assert!(size_of::<Key<[u32; 6]>>() == size_of::<OptionKey>()) };
    // SAFETY: both are a prefix length and six words.
    let key = unsafe { &*core::ptr::from_ref(key).cast::<Key<[u32; 6]>>() };
    OPTIONS.get(key).copied().unwrap_or(0)
}

/// Whether the allow list admits the sender. `vni` is the sending task's network, or 0.
#[inline(never)]
pub(crate) fn allows(packet: &Packet, service: &SvcVal, vni: u32) -> bool {
    get(&OptionKey::allowed_source(service.id, packet.v6, packet.flow.saddr, 0)) != 0
        || get(&OptionKey::allowed_network(service.id, vni)) != 0
}

/// Returns the backend's weight, or 0 if it takes no new flows of this service.
#[inline(always)]
pub(crate) fn weight(service: &SvcVal, backend: &Backend) -> u32 {
    get(&OptionKey::weight(service.id, backend.vni, backend.mac))
}

/// Whether a flow that was idle for `ticks` has timed out. `net_proto` names the backend's network.
#[inline(always)]
pub(crate) fn has_expired(net_proto: u32, state: u32, ticks: u32) -> bool {
    ticks > 1 && exceeds(ticks, timeouts(net_proto >> 8).of(net_proto & 0xff, state))
}

#[inline(always)]
fn timeouts(vni: u32) -> IdleTimeouts {
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    TIMEOUTS
        .get_ptr(vni)
        .map(|timeouts| unsafe { *timeouts })
        .unwrap_or_default()
}
