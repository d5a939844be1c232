//! Finds the published ports that have no key of their own: those in a range, and those on a `local` route's prefix.

use ebpf_abi::{
    Addr, Flow, SvcKey, SvcVal,
    options::OptionKey,
    port_ranges::{PortBlock, routed_address},
};

use crate::{maps::SERVICES, options};

/// Call it if `services` lacks `key`. Overwrites the key, which saves stack.
#[inline(never)]
pub(crate) fn service(key: &mut SvcKey) -> Option<&'static SvcVal> {
    let mut found = handle(key);
    if found == 0 {
        let v6 = !key.addr.is_v4();
        if options::get(&OptionKey::local_route(v6, key.addr, 0)) == 0 {
            return None;
        }
        key.addr = routed_address(v6);
        found = handle(key);
    }
    if found != 0 {
        key.set_handle(found);
    }
    // SAFETY: an entry of a hash is freed after a grace period.
    SERVICES.get_ptr(&*key).map(|v| unsafe { &*v })
}

#[inline(always)]
fn handle(key: &SvcKey) -> u32 {
    options::get(&OptionKey::port_block(
        &key.addr,
        PortBlock::single(key.proto as u8, key.port),
    ))
}

/// Whether a published range leads to the flow's destination port at a local backend.
#[inline(always)]
pub(crate) fn leads_to(backend: &Addr, f: &Flow) -> bool {
    options::get(&OptionKey::port_block(
        backend,
        PortBlock::single(f.net_proto as u8, f.dport),
    )) != 0
}
