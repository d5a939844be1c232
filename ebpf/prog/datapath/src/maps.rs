//! Declares the BPF maps that several modules share.
//!
//! Names, keys and values are the contract with user space: `ebpf_abi` documents the layouts, and
//! docs/design/ebpf-maps.md how they may change. The sizes here are defaults, which the loader may replace.

use aya_ebpf::{
    bindings::{BPF_F_MMAPABLE, BPF_F_NO_PREALLOC},
    btf_maps::{Array, HashMap, LpmTrie, PerCpuArray, lpm_trie::Key},
    macros::btf_map,
};
use ebpf_abi::{
    Addr, AffVal, Backend, BurstVal, COUNTER_CELLS, EpAddrKey, EpAddrVal, EpCfg, EpExtraKey, EpMacKey, EpMacVal, Flow,
    FragKey, FragVal, FwdKey, FwdVal, Mac, MemberVal, NodeCfg, PoolKey, RevVal, RouteKey, RouteVal, SvcKey, SvcVal,
    TargetKey, TargetVal, size,
};

use crate::flow_map::flow_map;

pub(crate) const NO_PREALLOC: usize = BPF_F_NO_PREALLOC as usize;
const MMAP: usize = BPF_F_MMAPABLE as usize;
/// The lengths in bits of the parts of a trie's key. A lookup gives the full length.
const ADDRESS_BITS: u32 = 128;
const VNI_BITS: u32 = 32;

#[btf_map(name = "config")]
pub(crate) static CONFIG: Array<NodeCfg, 1> = Array::new();

#[btf_map(name = "services")]
pub(crate) static SERVICES: HashMap<SvcKey, SvcVal, { size::SERVICES as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "backends")]
pub(crate) static BACKENDS: Array<Backend, { size::BACKENDS as usize }> = Array::new();
/// The lookup tables of all services. Each service owns a row of indices into [`BACKENDS`].
#[btf_map(name = "lut")]
pub(crate) static LUT: Array<u32, { size::LUT as usize }, MMAP> = Array::new();

// The local endpoints (`ep`), which are tasks' interfaces.
#[btf_map(name = "ep_by_mac")]
pub(crate) static EP_BY_MAC: HashMap<EpMacKey, EpMacVal, { size::ENDPOINTS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "ep_by_addr")]
pub(crate) static EP_BY_ADDR: HashMap<EpAddrKey, EpAddrVal, { 4 * size::ENDPOINTS as usize }, NO_PREALLOC> =
    HashMap::new();
#[btf_map(name = "ep_config")]
pub(crate) static EP_CONFIG: HashMap<u32, EpCfg, { size::ENDPOINTS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "ep_extra")]
pub(crate) static EP_EXTRA: HashMap<EpExtraKey, u32, { size::ENDPOINTS as usize }, NO_PREALLOC> = HashMap::new();

// The overlay: where each prefix leads, the cluster's nodes, the networks' subnets and the target ports.
#[btf_map(name = "routes")]
pub(crate) static ROUTES: LpmTrie<[u32; 5], RouteVal, { size::ROUTES as usize }, NO_PREALLOC> = LpmTrie::new();
#[btf_map(name = "members")]
pub(crate) static MEMBERS: HashMap<u32, MemberVal, { size::MEMBERS as usize }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "pools")]
pub(crate) static POOLS: LpmTrie<Addr, u32, { size::POOLS as usize }, NO_PREALLOC> = LpmTrie::new();
#[btf_map(name = "targets")]
pub(crate) static TARGETS: HashMap<TargetKey, TargetVal, { size::TARGETS as usize }, NO_PREALLOC> = HashMap::new();

// The programs themselves write the following maps.
flow_map!(AFFINITY: Flow => AffVal, size::FLOWS, 0, "affinity", "former_affinity");
flow_map!(REVERSE: Flow => RevVal, size::FLOWS, 1, "reverse", "former_reverse");
flow_map!(FORWARD: FwdKey => FwdVal, size::FLOW_EXTRAS, 2, "forward", "former_forward");
flow_map!(FRAGMENTS: FragKey => FragVal, size::FRAGMENTS, 3, "fragments", "former_fragments");
flow_map!(STICKY: Flow => AffVal, size::FLOW_EXTRAS, 4, "sticky", "former_sticky");

#[btf_map(name = "bursts")]
pub(crate) static BURSTS: Array<BurstVal, { size::BURSTS as usize }> = Array::new();
#[btf_map(name = "counters")]
pub(crate) static COUNTERS: PerCpuArray<u64, { COUNTER_CELLS as usize }> = PerCpuArray::new();

/// The node's configuration; `None` until user space has written it.
#[inline(always)]
pub(crate) fn config() -> Option<&'static NodeCfg> {
    let cfg = CONFIG.get_ptr(0)?;
    // SAFETY: a cell of an array map lives as long as the map.
    let cfg = unsafe { &*cfg };
    (cfg.abi != 0).then_some(cfg)
}

/// Builds the key that looks up one address in `routes`. It has the layout of [`RouteKey`].
#[inline(always)]
pub(crate) fn route_key(vni: u32, addr: &Addr) -> Key<[u32; 5]> {
    const { assert!(size_of::<Key<[u32; 5]>>() == size_of::<RouteKey>()) };
    Key::new(
        VNI_BITS + ADDRESS_BITS,
        [vni.to_be(), addr.w[0], addr.w[1], addr.w[2], addr.w[3]],
    )
}

/// Builds the key that looks up one address in `pools`. It has the layout of [`PoolKey`].
#[inline(always)]
pub(crate) fn pool_key(addr: &Addr) -> Key<Addr> {
    const { assert!(size_of::<Key<Addr>>() == size_of::<PoolKey>()) };
    Key::new(ADDRESS_BITS, *addr)
}

/// The backend that a packet is translated to.
pub(crate) struct Target {
    /// Address of the packet's family.
    pub(crate) addr: Addr,
    /// Port as on the wire; 0 keeps the destination port.
    pub(crate) port: u16,
    /// Host side veth; 0 if the backend is on another node.
    pub(crate) ifindex: u32,
    pub(crate) vni: u32,
    pub(crate) mac: Mac,
}
