//! Carries flows from outside between the tunnel and a task, past the sandbox's other filters, rules and routes.
//!
//! It takes a packet only if those would lead it to the same place. Every other packet goes on to them, unchanged.

use ebpf_abi::ipvs::{ShortcutTask, role};
use packet::{Content, DROP, Headers, NEXT, PASS, Packet};

use crate::{
    flows::{self, HERE},
    maps::{self, FlowKey},
};

/// If a member has brought the packet from outside for a task of this tunnel's network, copies that task and returns
/// the member's id.
#[inline(always)]
pub(crate) fn member(packet: Packet, headers: &Headers, content: Content, task: &mut ShortcutTask) -> Option<u32> {
    if content != Content::Ports || headers.is_fragment || !packet.is_of_family(&headers.destination) {
        return None;
    }
    *task = *maps::task(&headers.destination)?;
    if task.tunnel != packet.ifindex() || task.is_in_subnet(&headers.source) {
        return None;
    }
    let [to, from] = packet.macs()?;
    let id = maps::node_id(&from);
    (is_same(&to, &task.node_mac) && is_same(&from, maps::member(id)?)).then_some(id)
}

#[inline(always)]
pub(crate) fn deliver(packet: Packet, task: &ShortcutTask) -> i32 {
    match packet.set_macs(task.mac, task.node_mac) {
        Some(()) => packet.redirect_to_peer(task.veth),
        None => DROP,
    }
}

/// Returns the verdict for a task's packet.
#[inline(always)]
pub(crate) fn from_task(packet: Packet, headers: &Headers, content: Content) -> i32 {
    if content != Content::Ports || headers.is_fragment || !packet.is_of_family(&headers.source) {
        return NEXT;
    }
    // A copy, since the map reuses a removed entry at once.
    let Some(&task) = maps::task(&headers.source) else {
        return NEXT;
    };
    if task.veth != packet.ifindex() || role::from_veth(task.tunnel) != packet.class_id() {
        return NEXT;
    }
    if task.is_in_subnet(&headers.destination) {
        return route(packet);
    }
    let mut key = FlowKey::default();
    headers.key_from_task(&mut key);
    let way = flows::reply(&key, headers.tcp_flags);
    if !way.is_known || way.client_port != key.client_port {
        return NEXT;
    }
    if way.ingress == HERE {
        return route(packet);
    }
    match maps::member(way.ingress).and_then(|member| packet.set_macs(*member, task.node_mac)) {
        Some(()) => packet.redirect(task.tunnel),
        None => NEXT,
    }
}

#[inline(always)]
fn route(packet: Packet) -> i32 {
    packet.accept();
    PASS
}

/// `==` would call memcmp.
#[inline(always)]
fn is_same(a: &ebpf_abi::Mac, b: &ebpf_abi::Mac) -> bool {
    (a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]) == 0
}
