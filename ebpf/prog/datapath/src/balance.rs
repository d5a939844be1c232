//! Load balancing: finds the service that a packet is addressed to, and chooses its backend.
//!
//! A service is reached at its virtual IP (VIP) on an overlay network, or at a port published on the node's
//! addresses. Published ports are keyed with VNI 0. The hooks look the service up with a `find_*` function,
//! and then call [`pick_backend`]: a known flow keeps its backend ([`affinity`]), and a new one goes through the
//! service's scheduler ([`schedule`]). A *cell* is an index into the array `backends`.

use ebpf_abi::{
    BACKEND_EARLY, BACKEND_SUSPECTED, Backend, D_NOT_ALLOWED, D_SPOOF_WIRE, Flow, MARK_COLLIDING_CLIENT, ROUTE_NODE,
    RouteVal, SVC_NETWORKS, SVC_TARGETS, SvcKey, SvcVal, TARGET_HERE, TargetKey, TargetVal,
    multicast::is_endpoint_link_local,
    nat64::{self, SVC_NAT64},
    options::{SVC_ALLOW, SVC_IN_TURN, SVC_LEAST_LOADED, SVC_STICKY},
};

pub(crate) use crate::service_lookup::find_service;
use crate::{
    affinity,
    arguments::{self, Arguments},
    budget::Account,
    counters::count,
    detour, flow_counters, host_socket,
    maps::{AFFINITY, BACKENDS, SERVICES, TARGETS},
    masqueraded, options,
    parse::{Packet, TCP, UDP, addr_of_family},
    port_ranges, probation,
    routes::{in_pools, route_of},
    schedule::{self, NO_BACKEND},
    service_lookup::destination_key,
    skb::{NEXT, SHOT, Skb},
    sticky,
};

/// Where a client's packet entered.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    /// A device of the host: the client is outside.
    Wire(Skb),
    /// The loopback: the client is a process of this node.
    Host(Skb),
    /// A task on this network.
    Task(u32),
}

/// The result of [`pick_backend`].
pub(crate) enum Picked {
    Backend(&'static Backend),
    /// No backend: refuse the client.
    NoBackend,
    /// The packet is not for the service: its source is forged or not allowed, or the host must see it.
    Verdict(i32),
}

/// Looks up an exact port of a VIP. Ranges need no lookup here, because [`find_vip_wildcard`] covers them.
#[inline(always)]
pub(crate) fn find_vip_port(flow: &Flow, vni: u32) -> Option<&'static SvcVal> {
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    SERVICES
        .get_ptr(destination_key(flow, vni))
        .map(|entry| unsafe { &*entry })
}

/// Looks up a published port for a client task on network `vni`.
#[inline(always)]
pub(crate) fn find_published_port(flow: &Flow, vni: u32) -> Option<&'static SvcVal> {
    let service = find_service(flow, 0)?;
    if service.flags & SVC_NETWORKS != 0 {
        if let Some(on_network) = find_service(flow, vni) {
            return Some(on_network);
        }
    }
    Some(service)
}

/// The backend's override of the service's target port, if it has one.
#[inline(always)]
pub(crate) fn target_override(
    service: &SvcVal,
    flow: &Flow,
    backend: &Backend,
    v6: bool,
) -> Option<&'static TargetVal> {
    if service.flags & SVC_TARGETS == 0 {
        return None;
    }
    find_target_override(flow, backend, v6)
}

#[inline(never)]
fn find_target_override(flow: &Flow, backend: &Backend, v6: bool) -> Option<&'static TargetVal> {
    let key = TargetKey {
        addr: addr_of_family(v6, backend.addr4, &backend.addr6),
        vni: backend.vni,
        port: flow.dport,
        proto: flow.net_proto as u16 & 0xff | TARGET_HERE,
    };
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    TARGETS.get_ptr(key).map(|target| unsafe { &*target })
}

/// Whether this node must translate packets for a remote backend.
#[inline(always)]
pub(crate) fn is_early(backend: &Backend) -> bool {
    backend.vtep != 0 && backend.ifindex == BACKEND_EARLY
}

/// The route to a remote backend's node.
#[inline(never)]
pub(crate) fn route_to_node(backend: &Backend, v6: bool) -> Option<&'static RouteVal> {
    let addr = addr_of_family(v6, backend.addr4, &backend.addr6);
    route_of(backend.vni, &addr).filter(|route| route.kind == ROUTE_NODE && route.vtep == backend.vtep)
}

/// Whether the flow's source is a published port.
#[inline(always)]
pub(crate) fn has_published_source(flow: &Flow) -> bool {
    let mut key = SvcKey {
        addr: flow.saddr,
        vni: 0,
        port: flow.sport,
        proto: flow.net_proto as u16 & 0xff,
    };
    SERVICES.get_ptr(&key).is_some() || port_ranges::find_service(&mut key).is_some()
}

/// Looks up the entry that serves all ports of a VIP that have no entry of their own.
#[inline(always)]
pub(crate) fn find_vip_wildcard(flow: &Flow, vni: u32) -> Option<&'static SvcVal> {
    let key = SvcKey {
        addr: flow.daddr,
        vni,
        port: 0,
        proto: 0,
    };
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    SERVICES.get_ptr(key).map(|entry| unsafe { &*entry })
}

/// Chooses the backend of a packet.
#[inline(always)]
pub(crate) fn pick_backend(packet: &Packet, service: &SvcVal, origin: Origin) -> Picked {
    if !packet.syn
        && let Some(backend) = affinity::follow_flow(packet, service)
    {
        // A narrower list also cuts open connections.
        if !is_allowed(packet, service, origin) {
            return drop_for_service(service, D_NOT_ALLOWED);
        }
        return Picked::Backend(backend);
    }

    // Policy would take the client for a task, and that task would get the replies.
    if matches!(origin, Origin::Wire(_)) && is_endpoint_link_local(&packet.flow.saddr.w) {
        return drop_for_service(service, D_SPOOF_WIRE);
    }
    if let Origin::Wire(skb) = origin
        && in_pools(&packet.flow.saddr)
        && !belongs_to_host(skb, packet, service)
    {
        // The packet filter drops it, after it has recorded the source for `netctl status`.
        count(D_SPOOF_WIRE);
        flow_counters::service_drop(service, D_SPOOF_WIRE);
        skb.set_mark(MARK_COLLIDING_CLIENT);
        return Picked::Verdict(NEXT);
    }
    if service.flags & SVC_NAT64 != 0 {
        // The host's conntrack knows the translated connections, and its rules take the new flows.
        if packet.v6 && (service.lut_len == 0 || is_midstream(packet)) {
            return Picked::Verdict(NEXT);
        }
        // The translator's entry has no allow list, because the host has judged the IPv6 client.
        if !packet.v6 && !matches!(origin, Origin::Wire(skb) if skb.mark() == nat64::MARK) {
            return drop_for_service(service, D_NOT_ALLOWED);
        }
    }
    if let Origin::Wire(skb) | Origin::Host(skb) = origin
        && belongs_to_host(skb, packet, service)
    {
        return Picked::Verdict(NEXT);
    }
    if let Origin::Wire(skb) = origin
        && !packet.syn
        && masqueraded::may_be_reply(skb, &packet.flow, service)
    {
        return Picked::Verdict(detour::start(skb, packet));
    }

    if !is_allowed(packet, service, origin) {
        return drop_for_service(service, D_NOT_ALLOWED);
    }

    let chosen = choose_for_new_flow(packet, service);
    flow_counters::picked(packet, service, chosen);
    chosen.map_or(Picked::NoBackend, Picked::Backend)
}

/// Whether the service has no allow list, or the list admits the client.
#[inline(always)]
fn is_allowed(packet: &Packet, service: &SvcVal, origin: Origin) -> bool {
    service.flags & SVC_ALLOW == 0
        || match origin {
            Origin::Wire(_) => options::allows(packet, service, 0),
            Origin::Host(_) => true,
            Origin::Task(vni) => options::allows(packet, service, vni),
        }
}

/// Counts a drop for the node and for the service.
#[inline(always)]
fn drop_for_service(service: &SvcVal, reason: u32) -> Picked {
    count(reason);
    flow_counters::service_drop(service, reason);
    Picked::Verdict(SHOT)
}

/// Whether the packet is for a socket of the host, although its port is published.
#[inline(always)]
fn belongs_to_host(skb: Skb, packet: &Packet, service: &SvcVal) -> bool {
    if packet.proto() == UDP {
        // Only a published range has no target port. The host's resolvers pick random source ports, which may lie in
        // that range.
        return service.tport == 0 && host_socket::exists::<UDP>(skb, &packet.flow, packet.v6);
    }
    is_midstream(packet) && host_socket::exists::<TCP>(skb, &packet.flow, packet.v6)
}

/// Whether the packet is a TCP segment that does not open a connection.
#[inline(always)]
fn is_midstream(packet: &Packet) -> bool {
    !packet.syn && packet.proto() == TCP
}

/// Chooses and records the backend of a flow that is new, or has lost its entry.
#[inline(always)]
fn choose_for_new_flow(packet: &Packet, service: &SvcVal) -> Option<&'static Backend> {
    arguments::set(packet, service)?;
    BACKENDS.get(open_flow())
}

/// Chooses and records the backend for the packet in [`arguments`]. Returns its cell, or [`NO_BACKEND`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_flow() -> u32 {
    // SAFETY: this is a global function.
    let Some(Arguments { packet, service }) = (unsafe { arguments::get() }) else {
        return NO_BACKEND;
    };

    let mut cell = NO_BACKEND;
    if service.flags & (SVC_STICKY | SVC_IN_TURN | SVC_LEAST_LOADED) != 0 {
        cell = cell_by_history(packet, service);
    }
    if cell == NO_BACKEND {
        cell = cell_by_hash(packet, service);
    }
    if !is_midstream(packet)
        && BACKENDS
            .get(cell)
            .is_some_and(|backend| backend.state == BACKEND_SUSPECTED)
    {
        let replacement = schedule::replace_suspected();
        if replacement != NO_BACKEND {
            cell = replacement;
        }
    }
    let Some(backend) = BACKENDS.get(cell) else {
        return NO_BACKEND;
    };

    if service.flags & SVC_STICKY != 0 {
        sticky::record(packet, service, cell);
    }
    if affinity::record_new_flow(packet, service, cell) {
        probation::admit(
            &packet.flow,
            Account::affinity(ebpf_abi::net_proto(backend.vni, packet.proto())),
        );
    }
    cell
}

/// The choice that follows from earlier flows, or [`NO_BACKEND`].
#[inline(always)]
fn cell_by_history(packet: &Packet, service: &SvcVal) -> u32 {
    let mut cell = affinity::of_repeated_syn(packet);
    if cell == NO_BACKEND && service.flags & SVC_STICKY != 0 {
        cell = sticky::recall(packet, service);
    }

    // A stray segment must not advance the round robin.
    if cell != NO_BACKEND || is_midstream(packet) {
        return cell;
    }

    if service.flags & SVC_IN_TURN != 0 {
        cell = schedule::in_turn(packet, service);
    } else if service.flags & SVC_LEAST_LOADED != 0 {
        cell = schedule::least_loaded(packet, service);
    }
    schedule::active_backend(cell, packet.v6).map_or(NO_BACKEND, |_| cell)
}

#[inline(never)]
fn cell_by_hash(packet: &Packet, service: &SvcVal) -> u32 {
    schedule::by_hash(&packet.flow, packet.v6, is_midstream(packet), service)
}

/// Returns the backend in the flow's affinity entry, if it is still active or draining.
#[inline(always)]
pub(crate) fn recorded_backend(flow: &Flow, v6: bool) -> Option<&'static Backend> {
    schedule::serving_backend(AFFINITY.get(flow)?.get().backend, v6)
}

/// The likely backend of a flow without an entry. Records nothing, or an ICMP error could open an allow list.
#[inline(always)]
pub(crate) fn predict_backend(flow: &Flow, v6: bool, established: bool, service: &SvcVal) -> Option<&'static Backend> {
    // The flow may be a translated one, which only the host knows.
    if v6 && service.flags & SVC_NAT64 != 0 {
        return None;
    }
    BACKENDS.get(schedule::by_hash(flow, v6, established, service))
}
