//! Lets netd's own probes pass without a rule, and without counting them (`kernel/src/bpf/policy/probes.rs`).
//!
//! A probe is a TCP connection over IPv4 whose client sends no data.

use ebpf_abi::{
    ipvs::FlowKey,
    policy::{Flow, IN, OUT, probe},
    probe_cookie::cookie,
};
use packet::{
    ETH_P_IP, ETHERNET, Headers, Packet, field,
    map_entry::{Entries as _, Entry},
};

use crate::maps::{Current, PROBE_KEY, TRANSIENT, current, now};

const IPV4_TOTAL_LENGTH_OFFSET: u32 = 2;
const TCP_SEQUENCE_OFFSET: u32 = 4;
const TCP_HEADER_LENGTH_OFFSET: u32 = 12;

/// Whether the current SYN begins a probe. If so, the probe's flow has an entry afterwards.
#[inline(always)]
pub(crate) fn admit_syn(packet: Packet, headers: &Headers, direction: u8) -> bool {
    let Some(sequence) = packet.read::<u32>(headers.transport + TCP_SEQUENCE_OFFSET) else {
        return false;
    };
    has_no_data(packet, headers) && admit_sequence(direction.into(), u32::from_be(sequence)) != 0
}

/// Whether the packet is a whole TCP segment of IPv4 that ends with its header.
#[inline(always)]
pub(crate) fn has_no_data(packet: Packet, headers: &Headers) -> bool {
    if packet.ethertype() != ETH_P_IP || headers.is_fragment {
        return false;
    }
    let Some(total_length) = packet.read::<u16>(ETHERNET + IPV4_TOTAL_LENGTH_OFFSET) else {
        return false;
    };
    let Some(data_offset) = packet.read::<u8>(headers.transport + TCP_HEADER_LENGTH_OFFSET) else {
        return false;
    };
    ETHERNET + u32::from(u16::from_be(total_length)) == headers.transport + u32::from(data_offset >> 4) * 4
}

/// Returns the entry by which netd has announced a DNS query of its own.
#[inline(always)]
pub(crate) fn find_query(key: &FlowKey) -> Option<Entry<Flow>> {
    const DNS_PORT: u16 = 53;

    if key.client_port != DNS_PORT.to_be() {
        return None;
    }
    TRANSIENT.entry(key).filter(|flow| flow.get().probe == probe::QUERY)
}

#[inline(always)]
pub(crate) fn has_expired(flow: Entry<Flow>, now: u32) -> bool {
    flow.get().probe != probe::NONE && now > flow.get().last_seen.wrapping_add(probe::LIFETIME)
}

/// Returns 1 if the current SYN, with this sequence number, is a probe's. It is a global function, so that
/// the verifier follows it only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn admit_sequence(direction: u32, sequence: u32) -> u32 {
    let Some(Current { key, .. }) = current() else {
        return 0;
    };
    let is_probe = if direction as u8 == OUT {
        admit_announced(key, sequence)
    } else {
        admit_by_cookie(key, sequence)
    };
    is_probe.into()
}

/// On the way out, only this node's netd can vouch for a SYN. It writes the entry before it connects.
#[inline(always)]
fn admit_announced(key: &FlowKey, sequence: u32) -> bool {
    let Some(flow) = TRANSIENT.entry(key) else {
        return false;
    };
    // A probe's entry holds its sequence number in `generation`.
    if flow.get().probe == probe::NONE
        || flow.get().direction != OUT
        || flow.get().generation != sequence
        || has_expired(flow, now())
    {
        return false;
    }
    field!(flow.probe).set(probe::PASSED);
    true
}

/// On the way in, this node's netd may be stopped, so the SYN must bring its own proof.
#[inline(always)]
fn admit_by_cookie(key: &FlowKey, sequence: u32) -> bool {
    let (Some(&low), Some(&high)) = (PROBE_KEY.get(0), PROBE_KEY.get(1)) else {
        return false;
    };
    // Anybody could compute the cookies of a key that is not written yet.
    if low == 0 || high == 0 {
        return false;
    }
    if sequence != cookie([low, high], key.client[3], key.task[3], key.client_port, key.task_port) {
        return false;
    }

    let flow = Flow {
        generation: sequence,
        last_seen: now(),
        direction: IN,
        probe: probe::PASSED,
        ..Flow::default()
    };
    TRANSIENT.insert(key, flow, 0).is_ok()
}
