//! Counts connections, bytes and drops by service and backend. Only bytes are sampled.
//!
//! The hooks have no stack to spare, so nothing here is inlined into them.

use core::intrinsics::{AtomicOrdering, atomic_xadd};

use aya_ebpf::{
    bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST},
    btf_maps::{Array, HashMap},
    helpers::generated::bpf_get_prandom_u32,
    macros::btf_map,
};
use ebpf_abi::{
    Addr, Backend, C_REFUSED, C_UNCOUNTED, NodeCfg, SvcVal,
    flow_counters::{
        BYTES_IN, BYTES_OUT, CONNECTIONS, ENTRIES, FlowCounterKey, RECENT_SYNS, REPEATED_SYNS, SAMPLING_SHIFT,
    },
};

use crate::{
    counters::count,
    maps::config,
    parse::{Packet, TCP, of_family},
    skb::{ETH, Skb},
};

#[btf_map(name = "flow_counters")]
static FLOW_COUNTERS: HashMap<FlowCounterKey, u64, { ENTRIES as usize }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();
#[btf_map(name = "recent_syns")]
static SYNS: Array<u32, { RECENT_SYNS as usize }> = Array::new();

/// Counts a client's packet.
#[inline(never)]
pub(crate) fn to_backend(skb: Skb, cfg: &NodeCfg, p: &Packet, b: &Backend) {
    if p.syn && sampling(cfg) != 0 {
        add_for_backend(b, p.v6, classify_syn(skb, p), 1);
    }
    if let Some(bytes) = sample(skb, cfg) {
        add_for_backend(b, p.v6, BYTES_IN, bytes);
    }
}

/// Counts the balancer's choice for a flow without an entry. TCP connections count at their SYN instead.
#[inline(never)]
pub(crate) fn picked(p: &Packet, svc: &SvcVal, chosen: Option<&Backend>) {
    match chosen {
        None => service_drop(svc, C_REFUSED),
        Some(b) if p.proto() != TCP && config().is_some_and(|cfg| sampling(cfg) != 0) => {
            add_for_backend(b, p.v6, CONNECTIONS, 1);
        }
        Some(_) => {}
    }
}

/// Counts a reply that arrived with the backend's address as its source.
#[inline(never)]
pub(crate) fn from_backend(skb: Skb, cfg: &NodeCfg, p: &Packet) {
    if let Some(bytes) = sample(skb, cfg) {
        add_for_address(&p.flow.saddr, BYTES_OUT, bytes);
    }
}

/// Counts a reply that another node has translated.
#[inline(never)]
pub(crate) fn from_service(skb: Skb, cfg: &NodeCfg, p: &Packet, b: &Backend) {
    if let Some(bytes) = sample(skb, cfg) {
        add_for_backend(b, p.v6, BYTES_OUT, bytes);
    }
}

#[inline(never)]
pub(crate) fn service_drop(svc: &SvcVal, reason: u32) {
    add(Addr::default(), svc.id, reason, 1);
}

#[inline(always)]
pub(crate) fn backend_drop(backend: &Addr, reason: u32) {
    add_for_address(backend, reason, 1);
}

#[inline(always)]
fn sampling(cfg: &NodeCfg) -> u64 {
    u64::from(cfg.flags >> SAMPLING_SHIFT)
}

/// The bytes that this packet stands for, if it is drawn. Taking every Nth would lock on to periodic traffic.
#[inline(always)]
fn sample(skb: Skb, cfg: &NodeCfg) -> Option<u64> {
    let n = sampling(cfg);
    // SAFETY: no arguments.
    let drawn = n != 0 && (u64::from(unsafe { bpf_get_prandom_u32() }) * n) >> 32 == 0;
    drawn.then(|| u64::from(skb.len() - ETH as u32) * n)
}

/// The counter of a SYN. A repeated one has the same sequence number and port.
#[inline(never)]
fn classify_syn(skb: Skb, p: &Packet) -> u32 {
    let mut sequence = 0u32;
    skb.load(p.l4 + 4, &mut sequence);
    let fingerprint = u32::from_be(sequence) ^ u32::from(p.flow.sport);
    // SAFETY: a cell of an array map lives as long as the map. A lost race counts one SYN as new.
    let before = SYNS
        .get_ptr_mut(fingerprint % RECENT_SYNS)
        .map(|cell| unsafe { cell.replace(fingerprint) });
    if before == Some(fingerprint) {
        REPEATED_SYNS
    } else {
        CONNECTIONS
    }
}

#[inline(never)]
fn add_for_backend(b: &Backend, v6: bool, counter: u32, n: u64) {
    add(of_family(v6, b.addr4, &b.addr6), 0, counter, n);
}

#[inline(never)]
fn add_for_address(backend: &Addr, counter: u32, n: u64) {
    add(*backend, 0, counter, n);
}

#[inline(always)]
fn add(backend: Addr, service: u32, counter: u32, n: u64) {
    let key = FlowCounterKey {
        backend,
        service,
        counter,
    };
    let sum = FLOW_COUNTERS.get_ptr_mut(&key).or_else(|| {
        // Another CPU may insert it first.
        let _ = FLOW_COUNTERS.insert(&key, 0u64, u64::from(BPF_NOEXIST));
        FLOW_COUNTERS.get_ptr_mut(&key)
    });
    match sum {
        // SAFETY: an entry of a hash is freed after a grace period. The target has no `AtomicU64::fetch_add`.
        Some(sum) => unsafe {
            atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(sum, n);
        },
        None => count(C_UNCOUNTED),
    }
}
