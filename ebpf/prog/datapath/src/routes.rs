//! Lookups in the tries of routes and address pools.

use ebpf_abi::{Addr, RouteVal};

use crate::maps::{POOLS, ROUTES, pool_key, route_key};

/// The route of an address within a network.
#[inline(always)]
pub(crate) fn route_of(vni: u32, addr: &Addr) -> Option<&'static RouteVal> {
    // SAFETY: an entry of the trie is freed after a grace period.
    ROUTES
        .get(&route_key(vni, addr))
        .map(|r| unsafe { &*(r as *const RouteVal) })
}

/// Whether an address lies inside one of our networks.
#[inline(always)]
pub(crate) fn in_pools(a: &Addr) -> bool {
    POOLS.get(&pool_key(a)).is_some()
}
