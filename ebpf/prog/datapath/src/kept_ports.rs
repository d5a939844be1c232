//! Chooses between the two ports of a backend to which a published port of a VIP can lead.
//!
//! With `9092:9094`, new flows reach the *target* 9094, unless the backend *keeps* the *dialed* port 9092 by listening
//! on it. That can change at any time, but a TCP or SCTP connection must stay where it began. Its key in `reverse`
//! contains that port, so no further state is needed. A UDP flow never ends, and therefore follows the change.
//!
//! Entries outlast their connections, so a client that reuses its port may have one at both ports. The entry at the
//! target is then the newer one, because a connection that begins at the dialed port removes it. So every packet looks
//! at the target first, and a service that keeps no port needs no second lookup.

use aya_ebpf::bindings::__sk_buff;
use ebpf_abi::{Addr, Flow, ROUTE_VIP, RevVal, TARGET_KEPT_AT_VIP, TargetVal, options::MASQUERADE};
use packet::{field, map_entry::Entry};

use crate::{
    arguments,
    maps::{FORWARD, REVERSE},
    parse::{Packet, SCTP, UDP, addr_of_family, same_addr},
    proxy_ports::is_overlay_address,
    reverse_entry,
    routes::route_of,
    scratch::{Scratch, scratch},
    sctp,
    skb::Skb,
};

/// Whether the backend with the entry `target` keeps the port that `flow` has dialed.
#[inline(always)]
pub(crate) fn is_kept(target: &TargetVal, flow: &Flow) -> bool {
    target.flags & TARGET_KEPT_AT_VIP != 0 && is_to_vip(flow)
}

/// Whether a flow to a service goes to its VIP, and not to a node's address.
///
/// The HTTPS proxy may dial a VIP outside the flow's network. No client of a node's address has both ends in overlays.
#[inline(always)]
fn is_to_vip(flow: &Flow) -> bool {
    is_overlay_address(&flow.daddr) && (is_overlay_address(&flow.saddr) || is_to_vip_of_own_network(flow))
}

#[inline(never)]
fn is_to_vip_of_own_network(flow: &Flow) -> bool {
    route_of(flow.vni(), &flow.daddr).is_some_and(|route| route.kind == ROUTE_VIP)
}

/// The backend's port at which an ICMP error looks for its `flow` first.
#[inline(always)]
pub(crate) fn first_port_for_error(target: &TargetVal, flow: &Flow) -> u16 {
    if flow.proto() == UDP && is_kept(target, flow) {
        flow.dport
    } else {
        target.tport
    }
}

/// Stores the input of [`choose_kept_port`]: a packet from the node `vtep`, and its backend's addresses and network.
#[inline(never)]
pub(crate) fn prepare_choice(packet: &Packet, vtep: u32, addr4: u32, addr6: &Addr, vni: u32) {
    // SAFETY: nothing that this function calls borrows the scratch.
    if let Some(scratch) = unsafe { scratch() } {
        scratch.arrived.flow = packet.flow;
        scratch.arrived.vtep = vtep;
        scratch.reply_flow.saddr = addr_of_family(packet.v6, addr4, addr6);
        scratch.reply_flow.net_proto = ebpf_abi::net_proto(vni, packet.proto());
        arguments::set_packet(packet);
    }
}

/// Returns the backend's port for a packet to a port that [`is_kept`]. Call [`prepare_choice`] first.
///
/// The result is the dialed port, unless the connection began at `target_port`. Both are as on the wire.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn choose_kept_port(context: *mut __sk_buff, target_port: u32) -> u32 {
    // SAFETY: this is a global function, and nothing that it calls borrows the scratch.
    let (Some(scratch), Some(arguments)) = (unsafe { (scratch(), arguments::get()) }) else {
        return target_port;
    };
    let packet = &arguments.packet;

    if packet.proto() != UDP
        && let Some(entry) = find_connection(packet, scratch, target_port as u16)
    {
        if !opens_connection(Skb::new(context), packet) {
            return target_port;
        }
        // This entry of an earlier connection would lead the next packet to the target.
        reverse_entry::remove(&scratch.candidate_key, entry);
    }
    packet.flow.dport.into()
}

/// Continues a connection that began while its backend kept the port. Returns false for any other flow.
///
/// The scratch must describe the entry that the flow would get at the target. On success, `scratch.reply_flow` is the
/// key of the connection's entry.
#[inline(never)]
pub(crate) fn resume_at_dialed_port(skb: Skb, packet: &Packet, scratch: &mut Scratch) -> bool {
    let target_port = scratch.reply_flow.sport;
    if target_port == packet.flow.dport || !is_overlay_address(&packet.flow.daddr) || opens_connection(skb, packet) {
        return false;
    }
    if find_connection(packet, scratch, target_port).is_some() {
        return false;
    }
    let Some(entry) = find_connection(packet, scratch, packet.flow.dport) else {
        return false;
    };

    scratch.reply_flow = scratch.candidate_key;
    field!(entry.ifindex).set(scratch.reverse.ifindex);
    field!(entry.cmac).set(scratch.reverse.cmac);
    reverse_entry::on_request(entry, packet, &scratch.reply_flow, entry.get().flags)
}

#[inline(always)]
fn opens_connection(skb: Skb, packet: &Packet) -> bool {
    packet.syn || (packet.proto() == SCTP && sctp::is_init(skb, packet))
}

/// Looks for the packet's entry in `reverse` at this `port` of the backend, under each client port that the backend
/// may see. Leaves the entry's key in `scratch.candidate_key`.
#[inline(never)]
fn find_connection(packet: &Packet, scratch: &mut Scratch, port: u16) -> Option<Entry<RevVal>> {
    let flow = &packet.flow;
    let vtep = scratch.arrived.vtep;
    let key = &mut scratch.candidate_key;
    *key = scratch.reply_flow;
    key.sport = port;
    key.dport = flow.sport;
    key.daddr = flow.saddr;
    // A task that reaches itself sees the VIP as its client.
    if same_addr(&flow.saddr, &key.saddr) {
        key.daddr = flow.daddr;
    }
    if let Some(entry) = find_own_entry(packet, key, vtep) {
        return Some(entry);
    }

    if let Some(rewrite) = FORWARD.get(&scratch.arrived) {
        key.dport = rewrite.get().sport;
        if rewrite.get().pad & MASQUERADE != 0 {
            key.daddr = flow.daddr;
        }
    } else {
        // Short flows may have evicted the record in `forward`.
        key.dport = reverse_entry::preferred_client_port(flow.sport, &flow.daddr, flow.dport, vtep);
    }
    find_own_entry(packet, key, vtep)
}

/// Returns the entry under `key`, unless it belongs to another flow than the packet's.
#[inline(always)]
fn find_own_entry(packet: &Packet, key: &Flow, vtep: u32) -> Option<Entry<RevVal>> {
    let entry = REVERSE.get(key)?;
    let is_own = reverse_entry::is_entry_of(entry, packet, vtep) && same_addr(&entry.get().caddr, &packet.flow.saddr);
    is_own.then_some(entry)
}
