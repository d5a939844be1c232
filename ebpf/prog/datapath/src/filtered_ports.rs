//! Leaves the clients of some published ports to the host's forwarding rules (`mesh/src/filtered_ports.rs`).
//!
//! The host returns the packets that it accepts through a veth, with their original addresses. So a flow has the same
//! entries whether or not its port is filtered, and survives a change.

use aya_ebpf::{btf_maps::Array, macros::btf_map};
use ebpf_abi::{
    SvcVal,
    filtered_ports::{CELLS, MARK_ACCEPTED, MARK_REPLY_COPY, PortBit},
    nat64::SVC_NAT64,
};

use crate::{
    headers::{Packet, V6},
    skb::Skb,
};

#[btf_map(name = "filtered_ports")]
static PORTS: Array<u32, { CELLS as usize }> = Array::new();

/// `port` is as on the wire.
#[inline(always)]
fn is_filtered(proto_and_family: u32, port: u16) -> bool {
    let bit = PortBit::new(proto_and_family & V6 != 0, proto_and_family & 0xff, u16::from_be(port));
    PORTS.get(bit.cell).is_some_and(|cell| cell & bit.mask != 0)
}

/// Whether the packet has passed the host's rules.
#[inline(always)]
pub(crate) fn is_accepted(skb: Skb) -> bool {
    skb.mark() == MARK_ACCEPTED
}

/// Whether a packet from the wire must pass the host's rules before it goes to `service`.
#[inline(never)]
pub(crate) fn needs_host_verdict(skb: Skb, packet: &Packet, service: &SvcVal) -> bool {
    if !is_filtered(packet.proto_and_family(), packet.flow.dport) {
        return false;
    }
    // A translated client has passed the rules for IPv6.
    let is_translated = service.flags & SVC_NAT64 != 0 && !packet.v6;
    !is_translated && !is_accepted(skb)
}

/// Gives conntrack a copy of a reply from a filtered port, so that the rules find the client's next packets established.
///
/// It overwrites the MACs of such a reply.
#[inline(always)]
pub(crate) fn copy_reply_to_host(skb: Skb, proto_and_family: u32, source_port: u16) {
    let loopback_mac = [0; 3];
    if is_filtered(proto_and_family, source_port) && skb.set_macs(&loopback_mac, &loopback_mac) {
        let mark = skb.mark();
        skb.set_mark(MARK_REPLY_COPY);
        skb.copy_to_host();
        skb.set_mark(mark);
    }
}
