//! Finds the published ports that have no key of their own: those in a range, and those on a `local` route's prefix.
//!
//! The hash map `services` matches exact keys only. So a prefix lookup in the trie `options` first turns a
//! port into a *handle*, or an address into a placeholder, under which `services` has the entry.

use ebpf_abi::{
    Addr, Flow, SvcKey, SvcVal,
    options::OptionKey,
    port_ranges::{PortBlock, routed_address},
};

use crate::{maps::SERVICES, options};

/// Looks up a service after `services` had no entry for `key`. Overwrites the key, which saves stack.
#[inline(never)]
pub(crate) fn find_service(key: &mut SvcKey) -> Option<&'static SvcVal> {
    let mut handle = range_handle(key);
    if handle == 0 {
        let v6 = !key.addr.is_v4();
        if options::get(&OptionKey::local_route(v6, key.addr, 0)) == 0 {
            return None;
        }
        key.addr = routed_address(v6);
        handle = range_handle(key);
    }

    if handle != 0 {
        key.set_handle(handle);
    }
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    SERVICES.get_ptr(&*key).map(|entry| unsafe { &*entry })
}

/// Returns the handle of the published range that contains the key's port, or 0.
#[inline(always)]
fn range_handle(key: &SvcKey) -> u32 {
    options::get(&OptionKey::port_block(
        &key.addr,
        PortBlock::single(key.proto as u8, key.port),
    ))
}

/// Whether a published range leads to the flow's destination port at a local backend.
#[inline(always)]
pub(crate) fn leads_to(backend: &Addr, flow: &Flow) -> bool {
    options::get(&OptionKey::port_block(
        backend,
        PortBlock::single(flow.net_proto as u8, flow.dport),
    )) != 0
}
