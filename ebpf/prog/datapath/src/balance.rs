//! Finds a packet's service, and its backend: by the flow's affinity entry, else by the service's scheduler.

use ebpf_abi::{
    BACKEND_EARLY, Backend, D_NOT_ALLOWED, D_SPOOF_WIRE, Flow, ROUTE_NODE, RouteVal, SVC_NETWORKS, SVC_TARGETS, SvcKey,
    SvcVal, TARGET_HERE, TargetKey,
    options::{SVC_ALLOW, SVC_IN_TURN, SVC_LEAST_LOADED, SVC_STICKY},
};

use crate::{
    affinity,
    arguments::{self, Arguments},
    budget::Account,
    counters::count,
    flow_counters, host_socket,
    maps::{AFFINITY, BACKENDS, SERVICES, TARGETS},
    options,
    parse::{Packet, TCP, UDP, of_family},
    port_ranges, probation,
    routes::{in_pools, route_of},
    schedule::{self, NONE},
    skb::{NEXT, SHOT, Skb},
    sticky,
};

/// Where a client's packet entered.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    Wire(Skb),
    Host(Skb),
    /// A task on this network.
    Task(u32),
}

pub(crate) enum Picked {
    Backend(&'static Backend),
    /// No backend: refuse the client.
    Nobody,
    /// The packet is not for the service: its source is forged or not allowed, or its connection is the host's.
    Verdict(i32),
}

#[inline(always)]
fn destination(f: &Flow, vni: u32) -> SvcKey {
    SvcKey {
        addr: f.daddr,
        vni,
        port: f.dport,
        proto: f.net_proto as u16 & 0xff,
    }
}

/// The service at an address and port, if any.
#[inline(always)]
pub(crate) fn service(f: &Flow, vni: u32) -> Option<&'static SvcVal> {
    let mut key = destination(f, vni);
    match SERVICES.get_ptr(&key) {
        // SAFETY: an entry of a preallocated-on-demand hash stays readable during the run (freed after a grace period).
        Some(v) => Some(unsafe { &*v }),
        None => port_ranges::service(&mut key),
    }
}

/// The same at a VIP, whose [`wildcard`] serves the ranges.
#[inline(always)]
pub(crate) fn vip_port(f: &Flow, vni: u32) -> Option<&'static SvcVal> {
    // SAFETY: as in `service`.
    SERVICES.get_ptr(destination(f, vni)).map(|v| unsafe { &*v })
}

/// Looks up a published port for a client task on network `vni`.
#[inline(always)]
pub(crate) fn published(f: &Flow, vni: u32) -> Option<&'static SvcVal> {
    let svc = service(f, 0)?;
    if svc.flags & SVC_NETWORKS != 0 {
        if let Some(own) = service(f, vni) {
            return Some(own);
        }
    }
    Some(svc)
}

/// The backend's target port for this flow, as on the wire; 0 means unchanged.
#[inline(always)]
pub(crate) fn port_at(svc: &SvcVal, f: &Flow, b: &Backend, v6: bool) -> u16 {
    if svc.flags & SVC_TARGETS != 0 {
        let own = own_port(f, b, v6);
        if own != 0 {
            return own as u16;
        }
    }
    svc.tport
}

/// The backend's override of the service's target port, or 0.
#[inline(never)]
fn own_port(f: &Flow, b: &Backend, v6: bool) -> u32 {
    let key = TargetKey {
        addr: of_family(v6, b.addr4, &b.addr6),
        vni: b.vni,
        port: f.dport,
        proto: f.net_proto as u16 & 0xff | TARGET_HERE,
    };
    // SAFETY: as in `service`.
    TARGETS.get_ptr(key).map_or(0, |t| unsafe { u32::from((*t).tport) })
}

/// Whether this node must translate packets for a remote backend.
#[inline(always)]
pub(crate) fn is_early(b: &Backend) -> bool {
    b.vtep != 0 && b.ifindex == BACKEND_EARLY
}

/// The route to a remote backend's node.
#[inline(never)]
pub(crate) fn node_of(b: &Backend, v6: bool) -> Option<&'static RouteVal> {
    let addr = of_family(v6, b.addr4, &b.addr6);
    route_of(b.vni, &addr).filter(|r| r.kind == ROUTE_NODE && r.vtep == b.vtep)
}

/// Whether the flow's source is a published port.
#[inline(always)]
pub(crate) fn published_source(f: &Flow) -> bool {
    let mut key = SvcKey {
        addr: f.saddr,
        vni: 0,
        port: f.sport,
        proto: f.net_proto as u16 & 0xff,
    };
    SERVICES.get_ptr(&key).is_some() || port_ranges::service(&mut key).is_some()
}

/// The entry for every port of a VIP.
#[inline(always)]
pub(crate) fn wildcard(f: &Flow, vni: u32) -> Option<&'static SvcVal> {
    let key = SvcKey {
        addr: f.daddr,
        vni,
        port: 0,
        proto: 0,
    };
    // SAFETY: as in `service`.
    SERVICES.get_ptr(key).map(|v| unsafe { &*v })
}

/// Chooses the backend of a packet.
#[inline(always)]
pub(crate) fn pick(p: &Packet, svc: &SvcVal, origin: Origin) -> Picked {
    if !p.syn
        && let Some(b) = affinity::follow(p, svc)
    {
        return Picked::Backend(b);
    }
    if matches!(origin, Origin::Wire(_)) && in_pools(&p.flow.saddr) {
        return dropped(svc, D_SPOOF_WIRE);
    }
    if let Origin::Wire(skb) | Origin::Host(skb) = origin
        && belongs_to_host(skb, p, svc)
    {
        return Picked::Verdict(NEXT);
    }
    let allowed = svc.flags & SVC_ALLOW == 0
        || match origin {
            Origin::Wire(_) => options::allows(p, svc, 0),
            Origin::Host(_) => true,
            Origin::Task(vni) => options::allows(p, svc, vni),
        };
    if !allowed {
        return dropped(svc, D_NOT_ALLOWED);
    }
    let chosen = open(p, svc);
    flow_counters::picked(p, svc, chosen);
    chosen.map_or(Picked::Nobody, Picked::Backend)
}

#[inline(always)]
fn dropped(svc: &SvcVal, reason: u32) -> Picked {
    count(reason);
    flow_counters::service_drop(svc, reason);
    Picked::Verdict(SHOT)
}

#[inline(always)]
fn belongs_to_host(skb: Skb, p: &Packet, svc: &SvcVal) -> bool {
    if p.proto() == UDP {
        // Only a range keeps the port. Resolvers pick their source ports at random, also within it.
        return svc.tport == 0 && host_socket::exists::<UDP>(skb, &p.flow, p.v6);
    }
    is_midstream(p) && host_socket::exists::<TCP>(skb, &p.flow, p.v6)
}

#[inline(always)]
fn is_midstream(p: &Packet) -> bool {
    !p.syn && p.proto() == TCP
}

/// Chooses and records the backend of a flow that is new, or has lost its entry.
#[inline(always)]
fn open(p: &Packet, svc: &SvcVal) -> Option<&'static Backend> {
    let arguments = arguments::get()?;
    arguments.packet = *p;
    arguments.service = *svc;
    BACKENDS.get(open_flow())
}

/// Returns the backend's cell.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_flow() -> u32 {
    let Some(Arguments {
        packet: p,
        service: svc,
    }) = arguments::get()
    else {
        return NONE;
    };
    let mut cell = NONE;
    if svc.flags & (SVC_STICKY | SVC_IN_TURN | SVC_LEAST_LOADED) != 0 {
        cell = by_history(p, svc);
    }
    if cell == NONE {
        cell = by_hash(p, svc);
    }
    let Some(b) = BACKENDS.get(cell) else { return NONE };
    if svc.flags & SVC_STICKY != 0 {
        sticky::record(p, svc, cell);
    }
    if affinity::record(p, svc, cell) {
        probation::admit(&p.flow, Account::affinity(b.vni << 8 | p.proto()));
    }
    cell
}

/// The choice that follows from earlier flows, or [`NONE`].
#[inline(always)]
fn by_history(p: &Packet, svc: &SvcVal) -> u32 {
    let mut cell = affinity::of_repeated_syn(p);
    if cell == NONE && svc.flags & SVC_STICKY != 0 {
        cell = sticky::recall(p, svc);
    }
    // A stray segment takes no turn.
    if cell != NONE || is_midstream(p) {
        return cell;
    }
    if svc.flags & SVC_IN_TURN != 0 {
        cell = schedule::in_turn(p, svc);
    } else if svc.flags & SVC_LEAST_LOADED != 0 {
        cell = schedule::least_loaded(p, svc);
    }
    schedule::active(cell, p.v6).map_or(NONE, |_| cell)
}

#[inline(never)]
fn by_hash(p: &Packet, svc: &SvcVal) -> u32 {
    schedule::by_hash(&p.flow, p.v6, is_midstream(p), svc)
}

/// The backend that the flow has, while it is active or draining.
#[inline(always)]
pub(crate) fn known(f: &Flow, v6: bool) -> Option<&'static Backend> {
    schedule::serving(AFFINITY.get(f)?.backend, v6)
}

/// The likely backend of a flow without an entry. Records nothing, or an ICMP error could open an allow list.
#[inline(always)]
pub(crate) fn choose(f: &Flow, v6: bool, established: bool, svc: &SvcVal) -> Option<&'static Backend> {
    BACKENDS.get(schedule::by_hash(f, v6, established, svc))
}
