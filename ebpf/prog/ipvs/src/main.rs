//! Remembers through which node each flow from outside has reached a task, and marks its replies for that node.
//!
//! Flows of one client address and port through two nodes would be one flow to the task. The later one gets another
//! source port. See docs/design/datapaths.md, "Flows from outside".
//!
//! netd attaches this one program as several tc filters on the IPVS data path. Each filter's class id tells
//! the program its [`role`]. The *ingress* of a flow is the id of the node at which it entered. [`flows`]
//! tracks flows in the [`maps`], [`rewrite`] changes ports, and [`shortcut`] redirects between the tunnel and
//! a task. [`client_ports`] keeps apart the flows that one client sends through this node.
#![no_std]
#![no_main]
#![allow(unreachable_pub, reason = "the macro makes entry points of its own")]

mod client_checks;
mod client_ports;
mod clock;
mod egress;
mod flows;
mod gateway;
mod lru_table;
mod maps;
mod neighbour;
mod port_claims;
mod port_tables;
mod rewrite;
mod shortcut;

use aya_ebpf::{macros::classifier, programs::TcContext};
use ebpf_abi::{
    ipvs::{ShortcutTask, mark, role},
    multicast::is_link_local,
};
use packet::{Content, DROP, Headers, NEXT, PASS, Packet};

use crate::{
    flows::{Admission, HERE, ReturnPath},
    maps::{FlowKey, FragmentKey},
};

/// Returns the tc verdict: [`PASS`] and [`DROP`] are final, and [`NEXT`] leaves the packet to the next filter.
#[classifier]
pub fn netd_flows(ctx: TcContext) -> i32 {
    let packet = Packet(ctx.skb.skb);
    let packet_mark = packet.mark();
    let role = packet.class_id();

    // Parsing is costly, so first settle the packets for which the role and the mark suffice.
    match role {
        role::FROM_TASK if packet_mark == mark::OWN_SOURCE => {}
        role::FROM_MEMBER | role::FROM_HERE => {}
        role::FROM_HOST | role::TO_HOST if client_ports::is_watched(packet, role) => {}
        // If the tunnel is confined to a VPN, packets get a stamp at the VPN's device. The VXLAN device drops
        // those without one.
        role::STAMP => {
            packet.stamp();
            return NEXT;
        }
        role::ONLY_STAMPED if !packet.is_stamped() => return DROP,
        role::FROM_TUNNEL | role::ONLY_STAMPED | role::FROM_VETH.. => {}
        role::FROM_GATEWAY..=role::GATEWAY_REPLIES => {}
        role::FROM_RESTRICTED_TASK if packet_mark == mark::OWN_SOURCE => {}
        role::EGRESS_REPLIES if gateway::is_gateway_frame(packet) => {}
        _ => return NEXT,
    }

    let mut headers = Headers::default();
    let content = packet.parse(&mut headers);
    if multicast::may_concern(&headers.source, &headers.destination, headers.protocol) {
        if admit_multicast(packet) {
            return multicast::send::<false>(packet);
        }
        // As an outside client's packet, it would get the identity of the task that has this address.
        if is_link_local(&headers.source) && matches!(packet.class_id(), role::FROM_TUNNEL | role::ONLY_STAMPED) {
            return DROP;
        }
    }

    // A packet counts as having entered at this node, unless its mark or the shortcut names another.
    let mut ingress = HERE;
    let mut task = ShortcutTask::default();
    // With `role` still in use here, the verifier of Linux 6.1 would check the parser once for each role.
    match packet.class_id() {
        role::FROM_VETH.. if content == Content::Other => return neighbour::answer(packet, &headers),
        role::FROM_VETH.. => {
            rewrite::skip_icmpv6_checksum(packet, content);
            // What the shortcut redirects never meets IPVS.
            return match shortcut::from_task(packet, &headers, content) {
                verdict @ (PASS | NEXT) => client_ports::translate(packet, &headers, content, verdict),
                verdict => verdict,
            };
        }
        role::FROM_MEMBER if packet.mark() & mark::KIND == mark::OUTSIDE => ingress = packet.mark() & !mark::KIND,
        role::FROM_MEMBER | role::FROM_HOST | role::TO_HOST => {
            // A task that IPVS has led to itself gets its own replies through the host. They are no client's packets.
            if packet.class_id() == role::FROM_HOST && !is_to_sender(&headers) {
                packet.set_from_host();
            }
            return client_ports::translate(packet, &headers, content, NEXT);
        }
        role::FROM_HERE if content == Content::Ports && is_reply_from_own_node(packet, &headers) => return PASS,
        role::FROM_TASK | role::FROM_RESTRICTED_TASK => {
            let verdict = from_task(packet, &headers, content);
            // A reply in a known flow has lost this mark. It returns the way that it came, whatever its next hop.
            if verdict == NEXT && packet.mark() == mark::OWN_SOURCE {
                if packet.class_id() == role::FROM_RESTRICTED_TASK {
                    match egress::send_out(packet) {
                        NEXT => {}
                        egress::NO_WAY => return egress::refuse(packet, &headers, content),
                        verdict => return verdict,
                    }
                }
                if gateway::has_next_hop(packet) {
                    return gateway::send_to_next_hop(packet);
                }
            }
            // With a protected tunnel, the kernel routes only accepted frames. A reply for another node is not
            // accepted, so it leaves by the next filter's redirect into the tunnel, or not at all.
            if packet.mark() & mark::KIND != mark::LEAD_BACK {
                packet.accept();
            }
            return verdict;
        }
        role::FROM_TUNNEL | role::ONLY_STAMPED => match shortcut::find_ingress(packet, &headers, content, &mut task) {
            Some(member) => ingress = member,
            None if gateway::is_gateway_frame(packet) => {
                return gateway::receive_from_tunnel(packet, &headers, content);
            }
            None => {
                rewrite::skip_icmpv6_checksum(packet, content);
                return NEXT;
            }
        },
        role::FROM_GATEWAY => return gateway::receive_from_gateway(packet, &headers, content),
        role::GATEWAY_REQUESTS => return gateway::watch_from_host(packet, &headers, content),
        role::GATEWAY_REPLIES => return gateway::return_reply(packet, &headers, content),
        role::EGRESS_REPLIES => return egress::return_reply(packet, content),
        _ => {}
    }

    // `task` is still empty unless the shortcut has found it.
    match to_task(packet, &headers, content, ingress) {
        PASS if task.veth != 0 => shortcut::deliver(packet, &task),
        verdict => verdict,
    }
}

/// Whether a packet to a task has an address of the host as its source, but does not come from the host.
///
/// It then answers the task's call of a port that its own node publishes. It must open no flow from outside, even if
/// the task has called from one of its own targets: the task's next packet would count as a reply, and miss IPVS.
#[inline(always)]
fn is_reply_from_own_node(packet: Packet, headers: &Headers) -> bool {
    // Other addresses may share the cell of a watched one. The filter at `nvup` notes their packets too.
    !packet.is_from_host() && port_claims::is_watched(headers.source[3])
}

#[inline(always)]
fn is_to_sender(headers: &Headers) -> bool {
    let differs = |word: usize| headers.source[word] ^ headers.destination[word];
    differs(0) | differs(1) | differs(2) | differs(3) == 0
}

/// Whether [`multicast`] carries the packet. Only the first filter of a veth or a tunnel offers it one.
#[inline(always)]
fn admit_multicast(packet: Packet) -> bool {
    let vni = match packet.class_id() {
        role::FROM_VETH.. => multicast::FROM_TASK,
        role::FROM_TUNNEL | role::ONLY_STAMPED => packet.ifindex() & gateway::VNI_BITS,
        _ => return false,
    };
    multicast::admit::<true>(packet, vni)
}

/// Tracks a packet on its way to a task, and gives it the client port that the task knows. Returns the
/// verdict.
///
/// Another node may only bring in flows to published ports. Other traffic passes only if it entered here.
#[inline(always)]
fn to_task(packet: Packet, headers: &Headers, content: Content, ingress: u32) -> i32 {
    let mut key = FlowKey::default();
    let port = match content {
        Content::Ports => {
            headers.key_to_task(&mut key);
            let original_port = key.client_port;
            match flows::track_request(&mut key, ingress, headers.tcp_flags) {
                Admission::Tracked if key.client_port != original_port => key.client_port,
                Admission::Tracked => return PASS,
                Admission::NoTarget if ingress == HERE => return PASS,
                Admission::NoTarget | Admission::NoPort | Admission::Excluded => return DROP,
            }
        }
        Content::Error => {
            // An ICMP error for the task quotes a packet from the task.
            headers.key_from_task(&mut key);
            let original_port = key.client_port;
            if flows::find_by_ingress(&mut key, ingress).flow.is_none() || key.client_port == original_port {
                return PASS;
            }
            key.client_port
        }
        // The task discards it unless the first fragment has passed.
        Content::LaterFragment => return PASS,
        Content::Other if ingress == HERE => return PASS,
        Content::Other => return DROP,
    };

    // The client is the source of a request, but the destination of the reply that an error quotes.
    let client_is_source = content == Content::Ports;
    rewrite::client_port(packet, headers, client_is_source, port).map_or(DROP, |()| PASS)
}

/// Restores the client's port in a task's reply, and marks the reply for its ingress node. Returns the
/// verdict.
#[inline(always)]
fn from_task(packet: Packet, headers: &Headers, content: Content) -> i32 {
    let mut key = FlowKey::default();
    let ReturnPath {
        is_known,
        ingress,
        client_port: port,
    } = match content {
        Content::Ports => {
            headers.key_from_task(&mut key);
            flows::track_reply(&key, headers.tcp_flags)
        }
        // An error must quote a packet to its own sender, or a task could speak for another one's flows.
        Content::Error if headers.quotes_own_sender => {
            headers.key_to_task(&mut key);
            flows::find(&key).return_path()
        }
        Content::LaterFragment => {
            return maps::fragment(&fragment_key(headers)).map_or(NEXT, |ingress| mark_for_ingress(packet, ingress));
        }
        Content::Error | Content::Other => ReturnPath::default(),
    };

    // Only the first fragment has ports, so remember its result for the later ones.
    if content == Content::Ports && headers.is_fragment {
        maps::set_fragment(&fragment_key(headers), is_known.then_some(ingress));
    }
    if !is_known {
        return NEXT;
    }

    // The client is the destination of a reply, but the source of the request that an error quotes.
    if port != key.client_port && rewrite::client_port(packet, headers, content == Content::Error, port).is_none() {
        return DROP;
    }
    mark_for_ingress(packet, ingress)
}

#[inline(always)]
fn fragment_key(headers: &Headers) -> FragmentKey {
    FragmentKey {
        source: headers.source,
        destination: headers.destination,
        id: headers.fragment_id,
    }
}

/// Marks a reply for its ingress node. The next filter redirects a marked reply to the tunnel.
#[inline(always)]
fn mark_for_ingress(packet: Packet, ingress: u32) -> i32 {
    if ingress == HERE {
        packet.set_mark(mark::REPLY_TO_HOST);
        return PASS;
    }
    packet.set_mark(mark::LEAD_BACK | ingress);
    NEXT
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Never reached: the verifier would refuse the loop.
    loop {}
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
