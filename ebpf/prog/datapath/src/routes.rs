//! Lookups in the tries of routes and address pools.
//!
//! `routes` says where an address of an overlay network lives: on this node, on another one, or as a
//! service's virtual IP. `pools` holds the subnets of all overlay networks.

use ebpf_abi::{Addr, RouteVal};

use crate::maps::{POOLS, ROUTES, pool_key, route_key};

/// Returns the route of `addr` in the network `vni`, or `None` if the address is outside that network.
#[inline(always)]
pub(crate) fn route_of(vni: u32, addr: &Addr) -> Option<&'static RouteVal> {
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    ROUTES
        .get(&route_key(vni, addr))
        .map(|route| unsafe { &*(route as *const RouteVal) })
}

/// Whether an address lies inside one of our networks.
#[inline(always)]
pub(crate) fn in_pools(addr: &Addr) -> bool {
    POOLS.get(&pool_key(addr)).is_some()
}
