//! Policy for packets to a *group*, a multicast or broadcast address, and for the unicast answers to them.
//!
//! In a flow's key, [`ANY_GROUP`] replaces the group's address. An answer does not name the group, and can still
//! find that entry.

use aya_ebpf::btf_maps::lpm_trie::Key;
use ebpf_abi::{
    Addr,
    multicast::{is_group, is_ipv4, resolve_link_local},
    policy::{BROADCAST, GROUP_ANSWER_TICKS, OUT},
};
use packet::map_entry::Entries as _;

use crate::maps::{ADDRESS_BITS, Current, RANGES, TRANSIENT, current, current_pointer, now};

const ANY_GROUP: [u32; 4] = Addr::v4([255; 4]).w;

#[inline(always)]
pub(crate) fn is_any_group(address: &[u32; 4]) -> bool {
    is_ipv4(address) && address[3] == u32::MAX
}

/// If the current packet goes to a group, puts [`ANY_GROUP`] into its key and returns 1.
///
/// Like [`answers_group`], it is a global function, so that the verifier follows it only once.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn generalize_group(direction: u32) -> u32 {
    let Some(current) = current_pointer() else { return 0 };
    // SAFETY: the only caller is `run`, which holds no reference to the key, and only reads the other fields.
    let (guard, key, headers) = unsafe { (&(*current).guard, &mut (*current).key, &(*current).headers) };
    if !is_group(&headers.destination) {
        let range = RANGES.get(&Key::new(ADDRESS_BITS, headers.destination));
        if !range.is_some_and(|range| range.id == BROADCAST && range.zone == guard.zone) {
            return 0;
        }
    }

    if direction == OUT.into() {
        key.client = ANY_GROUP;
    } else {
        key.task = ANY_GROUP;
    }
    1
}

/// Returns 1 if the current packet answers one that has just gone to a group, with the same ports.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn answers_group(direction: u32) -> u32 {
    let Some(Current { guard, key, .. }) = current() else {
        return 0;
    };
    // The answer's source stands where the request had the group.
    let mut request = *key;
    if direction == OUT.into() {
        request.task = ANY_GROUP;
    } else {
        request.client = ANY_GROUP;
    }
    let Some(flow) = TRANSIENT.entry(&request) else {
        return 0;
    };
    let flow = flow.get();
    if direction == flow.direction.into() || now() > flow.last_seen.wrapping_add(GROUP_ANSWER_TICKS) {
        return 0;
    }

    // Nobody outside the network has heard the request.
    let range = RANGES.get(&Key::new(ADDRESS_BITS, resolve_link_local(&key.client)));
    u32::from(range.is_some_and(|range| range.zone == guard.zone))
}
