//! Counts connections, bytes and drops by service and backend. Only bytes are sampled.
//!
//! The hooks have no stack to spare, so nothing here is inlined into them.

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
use packet::map_entry::{Entries as _, add_atomically};

use crate::{
    counters::count,
    maps::config,
    parse::{Packet, TCP, addr_of_family},
    skb::{ETH, Skb},
    wire,
};

#[btf_map(name = "flow_counters")]
static FLOW_COUNTERS: HashMap<FlowCounterKey, u64, { ENTRIES as usize }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();
#[btf_map(name = "recent_syns")]
static SYNS: Array<u32, { RECENT_SYNS as usize }> = Array::new();

/// Counts a client's packet.
#[inline(never)]
pub(crate) fn to_backend(skb: Skb, cfg: &NodeCfg, packet: &Packet, backend: &Backend) {
    if packet.syn && sampling_interval(cfg) != 0 {
        add_for_backend(backend, packet.v6, classify_syn(skb, packet), 1);
    }
    if let Some(bytes) = sample_bytes(skb, cfg) {
        add_for_backend(backend, packet.v6, BYTES_IN, bytes);
    }
}

/// Counts the balancer's choice for a flow without an entry. TCP connections count at their SYN instead.
#[inline(never)]
pub(crate) fn picked(packet: &Packet, service: &SvcVal, chosen: Option<&Backend>) {
    match chosen {
        None => service_drop(service, C_REFUSED),
        Some(backend) if packet.proto() != TCP && config().is_some_and(|cfg| sampling_interval(cfg) != 0) => {
            add_for_backend(backend, packet.v6, CONNECTIONS, 1);
        }
        Some(_) => {}
    }
}

/// Counts a reply that arrived with the backend's address as its source.
#[inline(never)]
pub(crate) fn from_backend(skb: Skb, cfg: &NodeCfg, packet: &Packet) {
    if let Some(bytes) = sample_bytes(skb, cfg) {
        add_for_address(&packet.flow.saddr, BYTES_OUT, bytes);
    }
}

/// Counts a reply that another node has translated.
#[inline(never)]
pub(crate) fn from_service(skb: Skb, cfg: &NodeCfg, packet: &Packet, backend: &Backend) {
    if let Some(bytes) = sample_bytes(skb, cfg) {
        add_for_backend(backend, packet.v6, BYTES_OUT, bytes);
    }
}

/// Counts a packet that was dropped before a backend was chosen.
#[inline(never)]
pub(crate) fn service_drop(service: &SvcVal, reason: u32) {
    add(Addr::default(), service.id, reason, 1);
}

/// Counts a packet that was dropped on its way to `backend`.
#[inline(always)]
pub(crate) fn backend_drop(backend: &Addr, reason: u32) {
    add_for_address(backend, reason, 1);
}

/// Returns N if one packet in N is measured, or 0 if only drops are counted.
#[inline(always)]
fn sampling_interval(cfg: &NodeCfg) -> u64 {
    u64::from(cfg.flags >> SAMPLING_SHIFT)
}

/// Samples the packet with a probability of 1/N, and then returns its length times N. The choice is random,
/// because taking every Nth packet would lock on to periodic traffic.
#[inline(always)]
fn sample_bytes(skb: Skb, cfg: &NodeCfg) -> Option<u64> {
    let interval = sampling_interval(cfg);
    // SAFETY: the helper takes no arguments, and has no preconditions.
    let is_sampled = interval != 0 && (u64::from(unsafe { bpf_get_prandom_u32() }) * interval) >> 32 == 0;
    is_sampled.then(|| u64::from(skb.len() - ETH as u32) * interval)
}

/// Returns the counter for a SYN: [`REPEATED_SYNS`] if a recent one had the same sequence number and port,
/// else [`CONNECTIONS`].
#[inline(never)]
fn classify_syn(skb: Skb, packet: &Packet) -> u32 {
    let mut sequence = 0u32;
    skb.load(packet.l4 + wire::TCP_SEQUENCE_OFFSET, &mut sequence);
    let fingerprint = u32::from_be(sequence) ^ u32::from(packet.flow.sport);

    // A lost race counts one SYN as new.
    let previous = SYNS
        .entry(fingerprint % RECENT_SYNS)
        .map(|cell| cell.replace(fingerprint));
    if previous == Some(fingerprint) {
        REPEATED_SYNS
    } else {
        CONNECTIONS
    }
}

#[inline(never)]
fn add_for_backend(backend: &Backend, v6: bool, counter: u32, amount: u64) {
    add(addr_of_family(v6, backend.addr4, &backend.addr6), 0, counter, amount);
}

#[inline(never)]
fn add_for_address(backend: &Addr, counter: u32, amount: u64) {
    add(*backend, 0, counter, amount);
}

/// Adds `amount` to a counter, which is created at its first use.
#[inline(always)]
fn add(backend: Addr, service: u32, counter: u32, amount: u64) {
    let key = FlowCounterKey {
        backend,
        service,
        counter,
    };
    let sum = FLOW_COUNTERS.entry(&key).or_else(|| {
        // Another CPU may insert it first.
        let _ = FLOW_COUNTERS.insert(&key, 0u64, u64::from(BPF_NOEXIST));
        FLOW_COUNTERS.entry(&key)
    });

    match sum {
        Some(sum) => add_atomically(sum, amount),
        None => count(C_UNCOUNTED),
    }
}
