//! A fast path that redirects flows from outside straight between the VXLAN device and a task's veth.
//!
//! Both devices are in the network's routing namespace, the *sandbox*. The fast path takes a packet only if
//! the sandbox's other filters, rules and routes would lead it to the same place. Every other packet goes on
//! to them, unchanged. A *member* is a node of the cluster.

use ebpf_abi::ipvs::{ShortcutTask, mark, role};
use packet::{Content, DROP, Headers, NEXT, PASS, Packet};

use crate::{
    flows::{self, HERE},
    maps::{self, FlowKey},
};

/// If a member has brought the packet from outside for a task of this tunnel's network, copies that task and returns
/// the member's id.
#[inline(always)]
pub(crate) fn find_ingress(
    packet: Packet,
    headers: &Headers,
    content: Content,
    task: &mut ShortcutTask,
) -> Option<u32> {
    if content != Content::Ports || headers.is_fragment || !packet.is_of_family(&headers.destination) {
        return None;
    }

    *task = *maps::task(&headers.destination)?;
    if task.tunnel != packet.ifindex() || task.is_in_subnet(&headers.source) {
        return None;
    }

    // The frame must be for this node, and from a known member.
    let [dst_mac, src_mac] = packet.macs()?;
    let id = maps::node_id(&src_mac);
    (is_same_mac(&dst_mac, &task.node_mac) && is_same_mac(&src_mac, maps::member(id)?)).then_some(id)
}

/// Redirects the packet into the task's namespace.
#[inline(always)]
pub(crate) fn deliver(packet: Packet, task: &ShortcutTask) -> i32 {
    match packet.set_macs(task.mac, task.node_mac) {
        Some(()) => packet.redirect_to_peer(task.veth),
        None => DROP,
    }
}

/// Redirects a task's reply into the tunnel, if its flow entered at another node and kept its client port.
/// Returns the verdict.
#[inline(always)]
pub(crate) fn from_task(packet: Packet, headers: &Headers, content: Content) -> i32 {
    if content != Content::Ports || headers.is_fragment || !packet.is_of_family(&headers.source) {
        return NEXT;
    }

    // A copy, since the map reuses a removed entry at once.
    let Some(&task) = maps::task(&headers.source) else {
        return NEXT;
    };
    // The source address must belong to this veth. An ifindex is unique only within one sandbox, so compare
    // the network too, which the filter's class id encodes.
    if task.veth != packet.ifindex() || role::from_veth(task.tunnel) != packet.class_id() {
        return NEXT;
    }
    if task.is_in_subnet(&headers.destination) {
        return pass_to_routing(packet);
    }

    let mut key = FlowKey::default();
    headers.key_from_task(&mut key);
    let return_path = flows::track_reply(&key, headers.tcp_flags);
    if !return_path.is_known || return_path.client_port != key.client_port {
        return NEXT;
    }
    if return_path.ingress == HERE {
        packet.set_mark(mark::REPLY_TO_HOST);
        return pass_to_routing(packet);
    }
    match maps::member(return_path.ingress).and_then(|member| packet.set_macs(*member, task.node_mac)) {
        Some(()) => packet.redirect(task.tunnel),
        None => NEXT,
    }
}

#[inline(always)]
fn pass_to_routing(packet: Packet) -> i32 {
    packet.accept();
    PASS
}

/// Compares two MACs without the call to memcmp that `==` would make.
#[inline(always)]
fn is_same_mac(a: &ebpf_abi::Mac, b: &ebpf_abi::Mac) -> bool {
    (a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]) == 0
}
