//! Finds the service at a flow's destination.

use ebpf_abi::{Flow, SvcKey, SvcVal};

use crate::{maps::SERVICES, port_ranges};

#[inline(always)]
pub(crate) fn destination_key(flow: &Flow, vni: u32) -> SvcKey {
    SvcKey {
        addr: flow.daddr,
        vni,
        port: flow.dport,
        proto: flow.net_proto as u16 & 0xff,
    }
}

/// Looks up the service at the flow's destination, by its exact port or else in the published ranges.
#[inline(always)]
pub(crate) fn find_service(flow: &Flow, vni: u32) -> Option<&'static SvcVal> {
    let mut key = destination_key(flow, vni);
    match SERVICES.get_ptr(&key) {
        // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
        Some(entry) => Some(unsafe { &*entry }),
        None => port_ranges::find_service(&mut key),
    }
}
