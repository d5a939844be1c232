//! Moves a flow to another client port before IPVS sees it, and restores the port in its replies.
//!
//! IPVS finds a reply's flow by the addresses and ports of backend and client. Two flows that agree in these would be
//! one to IPVS and to the backend. This module picks the packets and rewrites them, and [`port_claims`] decides. See
//! docs/design/datapaths.md, "Colliding flows".
//!
//! The *client* is whoever is behind the device at which the program runs: a task behind its veth, or the host and
//! the outside behind `nvup`. Its *peer* is the other end as the client addresses it.

use aya_ebpf::{btf_maps::PerCpuArray, macros::btf_map};
use ebpf_abi::ipvs::{FlowKey, ShortcutTask, role};
use packet::{Content, DROP, Headers, NEXT, Packet, RST, TCP};

use crate::{
    maps,
    port_claims::{self, LOOK_UP, NO_PORT},
    rewrite,
};

/// A result of [`choose_port`] that is no port.
const UNCHANGED: u32 = 1 << 16;

/// The packet at hand. The verifier does not follow values through a map, so it checks the steps once
/// instead of once for each way through the parser.
#[btf_map(name = "port_headers")]
static HEADERS: PerCpuArray<Headers, 1> = PerCpuArray::new();

/// Whether a packet at `nvup` may belong to a flow that can collide. Most traffic from outside does not, and is
/// spared the parser and all hash tables.
#[inline(always)]
pub(crate) fn is_watched(packet: Packet, role: u32) -> bool {
    let Some([source, destination]) = packet.last_address_words() else {
        return true;
    };
    let peer = if role == role::FROM_HOST { destination } else { source };
    port_claims::is_watched(source) || port_claims::is_watched(destination) || port_claims::stays_watched(peer)
}

/// Translates the client's port, if the packet's flow is moved. Returns [`DROP`], or else `verdict`, which is that
/// of the shortcut at a task's veth, and [`NEXT`] elsewhere.
#[inline(always)]
pub(crate) fn translate(packet: Packet, headers: &Headers, content: Content, verdict: i32) -> i32 {
    if !matches!(content, Content::Ports | Content::Error) {
        return verdict;
    }
    let Some(stored) = HEADERS.get_ptr_mut(0) else {
        return verdict;
    };
    // SAFETY: the cell is this CPU's own. Only the steps below read it, after the last write.
    let stored = unsafe { &mut *stored };

    // Field by field, since older verifiers refuse to read padding.
    stored.source = headers.source;
    stored.destination = headers.destination;
    stored.ports = headers.ports;
    stored.transport = headers.transport;
    stored.end = headers.end;
    stored.icmp = headers.icmp;
    stored.protocol = headers.protocol;
    stored.tcp_flags = headers.tcp_flags;

    // The steps do not call each other, so that their stack frames do not add up.
    match choose_port(packet.class_id(), packet.ifindex(), verdict) {
        UNCHANGED => verdict,
        port if port != NO_PORT && write_port(packet, port as u16) => verdict,
        _ => DROP,
    }
}

/// Returns the new client port of the stored packet, [`UNCHANGED`] or [`NO_PORT`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn choose_port(role: u32, ifindex: u32, verdict: i32) -> u32 {
    let Some(headers) = HEADERS.get(0) else {
        return UNCHANGED;
    };
    // The sandbox drops a forged source only later. The shortcut has checked the source of what it passes.
    let is_unchecked = role >= role::FROM_VETH && verdict == NEXT;
    let may_write = headers.icmp == 0 && (!is_unchecked || has_own_source(headers, role, ifindex));

    // SAFETY: the last use of the key comes before the calls of `port_for_peer` and `port_for_client`.
    let Some(key) = (unsafe { port_claims::flow_key() }) else {
        return UNCHANGED;
    };
    fill_key(headers, role, key);
    let present_port = u32::from(key.client_port);
    let event = if may_write { headers.tcp_flags.into() } else { LOOK_UP };

    let port = if is_from_client(role) {
        port_claims::port_for_peer(event)
    } else if headers.protocol != TCP
        || headers.tcp_flags & RST != 0
        || port_claims::has_moved_flows(key.task[3], key.protocol)
    {
        port_claims::port_for_client(event)
    } else {
        // The client's own segments show all else that happens to a connection.
        present_port
    };
    if port == present_port { UNCHANGED } else { port }
}

/// Whether a packet at a task's veth has one of that task's addresses as its source.
#[inline(always)]
fn has_own_source(headers: &Headers, role: u32, ifindex: u32) -> bool {
    maps::task(&headers.source)
        .is_some_and(|task| task.veth & !ShortcutTask::NO_SHORTCUT == ifindex && role::from_veth(task.tunnel) == role)
}

#[inline(never)]
fn fill_key(headers: &Headers, role: u32, key: &mut FlowKey) {
    if is_client_the_source(headers, role) {
        headers.key_to_task(key);
    } else {
        headers.key_from_task(key);
    }
    if role == role::FROM_HOST || role == role::TO_HOST {
        key.protocol |= port_claims::BEHIND_HOST;
    }
}

/// Gives the stored packet another client port. Returns false if that fails.
#[inline(never)]
fn write_port(packet: Packet, port: u16) -> bool {
    let Some(headers) = HEADERS.get(0) else { return false };
    rewrite::client_port(packet, headers, is_client_the_source(headers, packet.class_id()), port).is_some()
}

#[inline(always)]
fn is_from_client(role: u32) -> bool {
    role == role::FROM_HOST || role >= role::FROM_VETH
}

/// The headers of an ICMP error are those of a packet that went the other way.
#[inline(always)]
fn is_client_the_source(headers: &Headers, role: u32) -> bool {
    is_from_client(role) == (headers.icmp == 0)
}
