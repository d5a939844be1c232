//! Lets the HTTPS proxy reach routed ports on networks that it has not joined (`model/src/proxy_reach.rs`).
//!
//! On the proxy's node, such a port is balanced like a published one whose address is the service's VIP. That node
//! alone decides which endpoint is the proxy. The backend's node admits the flow although its source lies in another
//! network.

use ebpf_abi::{Addr, EP_PROXY, EpCfg, Flow, SVC_PROXY, SvcVal, TARGET_PROXY, TargetKey};

use crate::{maps::TARGETS, routes::in_pools};

/// Whether the entry is for the proxy alone.
#[inline(always)]
pub(crate) fn is_reserved(service: &SvcVal) -> bool {
    service.flags & SVC_PROXY != 0
}

/// Whether a task's `endpoint` may use the entry.
#[inline(always)]
pub(crate) fn is_usable_by(service: &SvcVal, endpoint: &EpCfg) -> bool {
    !is_reserved(service) || endpoint.flags & EP_PROXY != 0
}

/// Whether `flow`, which another node has sent, may open the local `task`'s routed `port`.
///
/// The source must be an overlay address, because an IPVS node also sends the packets of its host's own programs.
#[inline(always)]
pub(crate) fn admits(flow: &Flow, task: &Addr, port: u16) -> bool {
    is_routed(flow, task, port) && is_overlay_address(&flow.saddr)
}

/// The two lookups are sibling functions, so that their stack frames do not add up.
#[inline(never)]
fn is_routed(flow: &Flow, task: &Addr, port: u16) -> bool {
    let key = TargetKey {
        addr: *task,
        vni: flow.vni(),
        port,
        proto: flow.net_proto as u16 & 0xff | TARGET_PROXY,
    };
    TARGETS.get_ptr(key).is_some()
}

#[inline(never)]
pub(crate) fn is_overlay_address(address: &Addr) -> bool {
    in_pools(address)
}
