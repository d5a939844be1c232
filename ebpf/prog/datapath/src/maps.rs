//! Declares the BPF maps that several modules share, and the per-CPU working memory.
//!
//! Names, keys and values are the contract with user space: `ebpf_abi` documents the layouts, and
//! docs/design/ebpf-maps.md the contents. The sizes here are defaults, which the loader may replace.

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

/// An ICMP error from its IP header on. An IPv4 header takes the second half of `ip`.
#[repr(C)]
pub(crate) struct IcmpError {
    pub(crate) ip: [u32; 10],
    pub(crate) icmp: [u32; 2],
    /// Long enough for the transport header behind IP options.
    pub(crate) quote: [u32; 32],
}

/// Working memory for rare paths that would exceed the 512-byte stack.
#[repr(C)]
pub(crate) struct Scratch {
    /// The flow that an ICMP error quotes.
    pub(crate) quoted: Flow,
    /// The flow's key in `reverse`.
    pub(crate) reply_flow: Flow,
    /// The new addresses of the error itself.
    pub(crate) outer: Flow,
    /// The new addresses and ports of the quoted packet.
    pub(crate) inner: Flow,
    /// The flow as it arrived.
    pub(crate) arrived: FwdKey,
    /// Offset of the quoted ports in the packet.
    pub(crate) quoted_ports: u32,
    /// The flow's entry in `reverse`.
    pub(crate) reverse: RevVal,
    /// An IPv6 packet under construction.
    pub(crate) ip: [u32; 18],
    /// An ICMP error under construction.
    pub(crate) error: IcmpError,
    /// The recipient of an ICMP error.
    pub(crate) recipient: Target,
    /// Its node as on the wire; 0: this one.
    pub(crate) vtep: u32,
    /// The key in `forward` of a flow that is being removed.
    pub(crate) removed: FwdKey,
    /// This CPU's next position in `probation`. It lasts from run to run.
    pub(crate) probation: u32,
    pub(crate) least_loaded: LeastLoaded,
    /// Room for the arguments of a global function.
    pub(crate) arguments: [u64; 10],
}

/// The least loaded backend so far. It lies in the scratch map, whose values the verifier does not follow.
#[repr(C)]
pub(crate) struct LeastLoaded {
    pub(crate) load: u64,
    pub(crate) weight: u32,
    pub(crate) cell: u32,
    /// Position in the row at which the comparison began.
    pub(crate) first: u32,
    pub(crate) compared: u32,
}

/// One per CPU. Programs do not interrupt each other, because softirqs are off.
#[btf_map(name = "scratch")]
static SCRATCH: PerCpuArray<Scratch, 1> = PerCpuArray::new();

/// This CPU's scratch. It still holds data from the previous run.
///
/// Every call returns the same memory. A caller must not rely on a field across a call that uses it too.
#[inline(always)]
pub(crate) fn scratch() -> Option<&'static mut Scratch> {
    // SAFETY: the cell lives as long as the map, and no other CPU or program uses it during this run.
    SCRATCH.get_ptr_mut(0).map(|scratch| unsafe { &mut *scratch })
}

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
