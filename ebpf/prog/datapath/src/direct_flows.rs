//! Remembers the *direct* flows, which go straight to a task's address.
//!
//! At the task, such a flow can have the same addresses and ports as one through a service. The later of the two is
//! *moved* to another client port (docs/design/datapaths.md, "Colliding flows"). The maps here have the keys of
//! `reverse`: the flow of the task's replies, with the client's own port.

use aya_ebpf::{btf_maps::LruHashMap, macros::btf_map};
use ebpf_abi::{
    C_FLOW_ENTRIES, EP_BACKEND, EpAddrKey, Flow,
    flow_state::{CLOSED, NEW, ticks_since},
    size::FLOW_EXTRAS,
};
use packet::{
    field,
    map_entry::{Entries as _, Entry},
};

use crate::{
    arguments,
    clock::now,
    counters::count,
    maps::{EP_BY_ADDR, EP_CONFIG, FORWARD, REVERSE},
    options,
    parse::{Packet, TCP, UDP},
    reverse_entry,
    scratch::{Scratch, scratch},
};

/// The [`ebpf_abi::flow_state`] of an established TCP connection. Flows of other protocols stay [`NEW`].
const ESTABLISHED: u32 = 0;

#[repr(C)]
#[derive(Clone, Copy)]
struct DirectFlow {
    last_seen: u32,
    state: u16,
    /// 1 or 0.
    is_moved: u16,
}

/// Established TCP connections, where short flows cannot evict them. An entry hides its older copy in [`RECENT`].
#[btf_map(name = "direct_open")]
static OPEN: LruHashMap<Flow, DirectFlow, { FLOW_EXTRAS as usize }> = LruHashMap::new();
/// All other direct flows.
#[btf_map(name = "direct_recent")]
static RECENT: LruHashMap<Flow, DirectFlow, { FLOW_EXTRAS as usize }> = LruHashMap::new();

/// Whether the task may know a direct flow whose replies are `reply_flow`.
#[inline(always)]
pub(crate) fn occupies(reply_flow: &Flow) -> bool {
    find(reply_flow).is_some_and(|flow| flow.get().is_moved == 0 && is_live(reply_flow, flow))
}

/// Records the direct packet in [`arguments`], which came from the node `vtep`, or from this one if that is 0.
/// Returns 1 if its flow is moved.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn track_direct(vtep: u32) -> u32 {
    // SAFETY: this is a global function, and nothing that it calls borrows the scratch.
    let (Some(scratch), Some(arguments)) = (unsafe { (scratch(), arguments::get()) }) else {
        return 0;
    };
    let packet = &arguments.packet;
    let is_tcp = packet.proto() == TCP;
    packet.flow.reverse_into(&mut scratch.reply_flow);

    let known = find(&scratch.reply_flow);
    let was_open = known.is_some_and(|flow| u32::from(flow.get().state) == ESTABLISHED);
    let mut next = DirectFlow {
        last_seen: now(),
        state: if packet.fin_or_rst == 0 { NEW } else { CLOSED } as u16,
        is_moved: 0,
    };

    if let Some(flow) = known
        && continues_flow(packet, &scratch.reply_flow, flow, next.last_seen)
    {
        field!(flow.last_seen).set(next.last_seen);
        let keeps_state = !is_tcp || u32::from(flow.get().state) == CLOSED || (was_open && packet.fin_or_rst == 0);
        if keeps_state {
            return flow.get().is_moved.into();
        }

        // The segment either completes the handshake, or closes the connection.
        next.is_moved = flow.get().is_moved;
        if packet.fin_or_rst == 0 {
            next.state = ESTABLISHED as u16;
            let _ = OPEN.insert(&scratch.reply_flow, &next, 0);
            return next.is_moved.into();
        }
    } else {
        // The maps grow by this count.
        count(C_FLOW_ENTRIES);
        scratch.arrived.flow = packet.flow;
        scratch.arrived.vtep = vtep;
        next.is_moved = u16::from(must_move(packet, scratch) && translates_replies(&packet.flow));
    }

    let _ = RECENT.insert(&scratch.reply_flow, &next, 0);
    if was_open {
        let _ = OPEN.remove(&scratch.reply_flow);
    }
    next.is_moved.into()
}

/// Whether `packet` belongs to the recorded `flow`, and not to a successor with the same addresses and ports.
#[inline(always)]
fn continues_flow(packet: &Packet, reply_flow: &Flow, flow: Entry<DirectFlow>, now: u32) -> bool {
    if packet.syn {
        return false;
    }
    let is_current = packet.proto() == TCP || flow.get().last_seen == now || is_live(reply_flow, flow);
    is_current && (flow.get().is_moved == 0 || translates_replies(&packet.flow))
}

/// Decides for a flow that is new, or has lost its entry.
#[inline(always)]
fn must_move(packet: &Packet, scratch: &Scratch) -> bool {
    let net_proto = packet.flow.net_proto;
    let rewrite = FORWARD.get(&scratch.arrived);
    if packet.proto() == TCP && !packet.syn {
        return rewrite.is_some();
    }

    if let Some(entry) = REVERSE.get(&scratch.reply_flow) {
        // Peers that talk from and to one port, as in gossip, know each other by their source. Their flow to the VIP
        // therefore gives up that port, and moves at its next datagram.
        let is_between_peers = packet.proto() == UDP && packet.flow.sport == packet.flow.dport;
        if !is_between_peers
            && !options::has_expired(net_proto, entry.get().state(), ticks_since(entry.get().ts, now()))
        {
            return true;
        }
        // The leftover would give the replies the service's address.
        reverse_entry::remove(&scratch.reply_flow, entry);
    }

    let Some(rewrite) = rewrite else { return false };
    let continues = !packet.syn && !options::has_expired(net_proto, NEW, ticks_since(rewrite.get().ts, now()));
    if !continues {
        FORWARD.remove(&scratch.arrived);
    }
    continues
}

/// Whether the replies to `flow` are looked up in `reverse`. They are not if the address of a backend has passed to
/// a local endpoint without a service.
#[inline(never)]
fn translates_replies(flow: &Flow) -> bool {
    let key = EpAddrKey {
        addr: flow.daddr,
        vni: flow.vni(),
    };
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so both outlive this run.
    unsafe {
        let config = EP_BY_ADDR
            .get_ptr(key)
            .and_then(|endpoint| EP_CONFIG.get_ptr(&(*endpoint).ifindex));
        config.is_none_or(|config| (*config).flags & EP_BACKEND != 0)
    }
}

#[inline(always)]
fn find(reply_flow: &Flow) -> Option<Entry<DirectFlow>> {
    let open = if reply_flow.proto() == TCP {
        OPEN.entry(reply_flow)
    } else {
        None
    };
    open.or_else(|| RECENT.entry(reply_flow))
}

/// An established connection never expires, because the timeouts of services do not apply to it.
#[inline(always)]
fn is_live(reply_flow: &Flow, flow: Entry<DirectFlow>) -> bool {
    let state = u32::from(flow.get().state);
    state == ESTABLISHED || !options::has_expired(reply_flow.net_proto, state, ticks_since(flow.get().last_seen, now()))
}
