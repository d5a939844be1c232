//! Chooses the source address for a task that reaches itself through its service.
//!
//! With the task's own address as the source, the reply would never leave the task, and so not be translated back.

use ebpf_abi::{Flow, NodeCfg};

use crate::parse::{Packet, addr_of_family};

/// Writes the source that the task will see into `reply_flow`, as its destination.
///
/// For a packet to a virtual IP (VIP), that is the VIP. It lies in the subnet, so the reply leaves by the right
/// interface. A published port of the node has no such address, and gets the node's placeholder.
#[inline(never)]
pub(crate) fn choose_source(cfg: &NodeCfg, packet: &Packet, reply_flow: &mut Flow) {
    reply_flow.daddr = if packet.flow.vni() == 0 {
        addr_of_family(packet.v6, cfg.hairpin4, &cfg.hairpin6)
    } else {
        packet.flow.daddr
    };
}
