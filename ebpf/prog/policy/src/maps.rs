//! The BPF maps of the policy firewall. [`ebpf_abi::policy`] defines their layouts and terms.
//!
//! netd writes the configuration: guards, peers, ranges, hosts and rules. The program writes the flows and the
//! counters. All networks of a node share the maps, since their addresses never overlap.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray},
    helpers::generated::bpf_ktime_get_coarse_ns,
    macros::btf_map,
};
use ebpf_abi::{
    ipvs::FlowKey,
    policy::{
        EdgeCounts, EdgeKey, Flow, Guard, MAX_EDGES, MAX_GUARDS, MAX_PEERS, MAX_RANGES, MAX_RULE_ENTRIES, MAX_STREAMS,
        Range, state,
    },
};

const NO_PREALLOC: usize = BPF_F_NO_PREALLOC as usize;
/// The prefix length with which a trie is searched for one address.
pub(crate) const ADDRESS_BITS: u32 = 128;

/// The packet at hand, kept in a per-CPU map.
///
/// Before Linux 5.12, a global function takes no pointer, so it reads its input here. The verifier also
/// tracks no values in a map, so the parser's many paths end in few states.
#[repr(C)]
pub(crate) struct Current {
    pub(crate) guard: Guard,
    pub(crate) key: FlowKey,
    pub(crate) headers: packet::Headers,
}

#[btf_map(name = "current")]
static CURRENT: PerCpuArray<Current, 1> = PerCpuArray::new();

#[btf_map(name = "state")]
pub(crate) static STATE: Array<u64, { state::CELLS }> = Array::new();

/// The two halves of the key for [`ebpf_abi::probe_cookie`]. Zeros until netd has written it.
#[btf_map(name = "probe_key")]
pub(crate) static PROBE_KEY: Array<u64, 2> = Array::new();

/// The configuration of each local endpoint that policy applies to.
#[btf_map(name = "guards")]
pub(crate) static GUARDS: Array<Guard, MAX_GUARDS> = Array::new();

/// The cell in `guards`, by the ifindex of a veth in the host.
#[btf_map(name = "devices")]
pub(crate) static DEVICES: HashMap<u32, u32, MAX_GUARDS, NO_PREALLOC> = HashMap::new();

/// Identities by address.
#[btf_map(name = "peers")]
pub(crate) static PEERS: HashMap<[u32; 4], u64, MAX_PEERS, NO_PREALLOC> = HashMap::new();

#[btf_map(name = "ranges")]
pub(crate) static RANGES: LpmTrie<[u32; 4], Range, MAX_RANGES, NO_PREALLOC> = LpmTrie::new();

/// The addresses at which published ports answer. The value stands for the set of those ports.
#[btf_map(name = "hosts")]
pub(crate) static HOSTS: LpmTrie<[u32; 4], u64, MAX_PEERS, NO_PREALLOC> = LpmTrie::new();

/// The rule that allows a flow. Its id is a `u64` in two halves, because it lies unaligned behind this key.
#[btf_map(name = "rules")]
pub(crate) static RULES: LpmTrie<[u32; 5], [u32; 2], MAX_RULE_ENTRIES, NO_PREALLOC> = LpmTrie::new();

/// Flows that are not established, or closed. So a flood evicts no established one.
#[btf_map(name = "transient")]
pub(crate) static TRANSIENT: LruHashMap<FlowKey, Flow, 32_768> = LruHashMap::new();

/// Established TCP connections. None is ever evicted.
#[btf_map(name = "streams")]
pub(crate) static STREAMS: HashMap<FlowKey, Flow, MAX_STREAMS, NO_PREALLOC> = HashMap::new();

/// Established flows of other protocols.
#[btf_map(name = "datagrams")]
pub(crate) static DATAGRAMS: LruHashMap<FlowKey, Flow, 32_768> = LruHashMap::new();

/// When a task's first fragment passed. The key has its id in place of the ports.
#[btf_map(name = "fragments")]
pub(crate) static FRAGMENTS: LruHashMap<FlowKey, u32, 4096> = LruHashMap::new();

/// Counters of flows that a rule has allowed.
#[btf_map(name = "hits")]
pub(crate) static HITS: LruHashMap<EdgeKey, EdgeCounts, MAX_EDGES> = LruHashMap::new();

/// Counters of flows without a rule. This map evicts nothing, so that netd can tell whether it is complete.
///
/// It is preallocated. Otherwise a burst of new entries would empty the kernel's small reserve for programs
/// (kernel/bpf/memalloc.c), and lose counts although the map has room. A pinned map that is not preallocated
/// stays until the node reboots.
#[btf_map(name = "misses")]
pub(crate) static MISSES: HashMap<EdgeKey, EdgeCounts, MAX_EDGES> = HashMap::new();

/// Returns the policy's version, which netd raises at each change.
#[inline(always)]
pub(crate) fn generation() -> u32 {
    STATE.get(state::GENERATION).map_or(0, |value| *value as u32)
}

/// Returns the time since boot, in ticks of 2^30 ns.
#[inline(always)]
pub(crate) fn now() -> u32 {
    // SAFETY: the helper takes no arguments, and has no preconditions.
    (unsafe { bpf_ktime_get_coarse_ns() } >> 30) as u32
}

/// Reads the packet at hand.
#[inline(always)]
pub(crate) fn current() -> Option<&'static Current> {
    CURRENT.get(0)
}

/// For the functions that change the packet at hand. They may do so only while no result of [`current`] lives.
#[inline(always)]
pub(crate) fn current_pointer() -> Option<*mut Current> {
    CURRENT.get_ptr_mut(0)
}
