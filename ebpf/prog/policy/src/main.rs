//! The policy program: a stateful firewall at the interface of a task (a container or process).
//!
//! It judges each packet as the task sees it: outgoing ones before any translation, incoming ones after it. So it knows
//! nothing of the data paths. It runs only at endpoints that audit or enforce policy, and the configuration for one of
//! them is its *guard*. See `mesh/policy/src/lib.rs`.
//!
//! This module classifies the packet. [`flows`] tracks connections in the [`maps`], [`rules`] checks new
//! ones, [`calls`] those to published ports, [`probes`] exempts netd's own, [`groups`] handles multicast, and
//! [`refusal`] answers a denied packet.

#![no_std]
#![no_main]
#![allow(unreachable_pub, reason = "the macro makes entry points of its own")]

mod calls;
mod flows;
mod groups;
mod maps;
mod probes;
mod rules;

use aya_ebpf::{macros::classifier, programs::TcContext};
use ebpf_abi::{
    ipvs::FlowKey,
    multicast::may_be_group,
    policy::{ENFORCE, Guard, IN, OUT},
};
use packet::{
    ACK, Content, DROP, ETH_P_IP, ETH_P_IPV6, ETHERNET, Headers, ICMP, ICMPV6, IGMP, NEXT, Packet, RST, SCTP, SYN, TCP,
    map_entry::Entries as _, refusal,
};

use crate::{
    flows::{Position, Verdict},
    maps::{Current, DEVICES, FRAGMENTS, GUARDS, current_pointer, now},
};

const ETH_P_ARP: u32 = 0x0806u16.to_be() as u32;
const SCTP_INIT: u8 = 1;
const SCTP_HEADER_LEN: u32 = 12;
const IPV4_DESTINATION_OFFSET: u32 = 16;
const IPV6_DESTINATION_OFFSET: u32 = 24;
const ECHO_REQUEST: u16 = 8;
const ECHO_REPLY: u16 = 0;
const ECHO_REQUEST_V6: u16 = 128;
const ECHO_REPLY_V6: u16 = 129;
/// The first 32 bits of link-local unicast and multicast addresses (RFC 4291).
const LINK_LOCAL_UNICAST: u32 = 0xfe80_0000;
const LINK_LOCAL_MULTICAST: u32 = 0xff02_0000;
/// The IP protocol's bits in `FlowKey::protocol`. The others hold the guard's tag.
const PROTOCOL_MASK: u32 = 0xff;
/// For how many ticks of 1.07 s further fragments may follow the first one.
const FRAGMENT_TICKS: u32 = 2;
/// The bytes of a transport header that decide a packet's position.
const DECIDING_BYTES: u32 = 16;

/// The entry point for a tc filter. The lowest bit of its class id is the direction, and the rest the guard's index.
#[classifier]
pub fn netd_policy(ctx: TcContext) -> i32 {
    let packet = Packet(ctx.skb.skb);
    let class = packet.class_id();
    run(packet, class >> 1, class as u8 & 1)
}

/// The entry point for a tcx link at the host's end of a veth. A link has no class id, so the device names
/// the guard.
#[classifier]
pub fn netd_policy_out(ctx: TcContext) -> i32 {
    let packet = Packet(ctx.skb.skb);
    DEVICES
        .entry(&packet.ifindex())
        .map_or(NEXT, |cell| run(packet, cell.get(), OUT))
}

/// Returns the verdict of the guard at index `cell`. [`NEXT`] lets the packet pass.
#[inline(always)]
fn run(packet: Packet, cell: u32, direction: u8) -> i32 {
    let (Some(configured), Some(current)) = (GUARDS.get(cell), current_pointer()) else {
        return NEXT;
    };
    // SAFETY: the cell is this CPU's own, and this run has not borrowed it yet.
    let content = store_packet(packet, configured, direction, unsafe { &mut *current });
    // SAFETY: from here on, only the key changes.
    let (guard, headers) = unsafe { (&(*current).guard, &(*current).headers) };

    if headers.protocol != TCP && headers.icmp == 0 && may_be_group(&headers.destination) {
        let is_to_group = groups::generalize_group(direction.into()) != 0;
        // The task's kernel reports the groups that it joins, and no node forwards that.
        if is_to_group && headers.protocol == IGMP {
            return NEXT;
        }
    }

    // A first fragment may end before its flags, with padding in their place.
    let is_whole = !headers.is_fragment || headers.transport + DECIDING_BYTES <= headers.end;
    let lacks_ports = content == Content::Other || (content == Content::Ports && !is_whole);
    if lacks_ports && direction == OUT && guard.calls == ENFORCE && calls::may_hide_call() != 0 {
        return DROP;
    }

    // SAFETY: the global functions read the key too, but the last use of this reference comes before the next one.
    let key = unsafe { &mut (*current).key };

    // Find out whether the packet opens a flow or continues one, unless it needs no rule at all.
    let position = match content {
        Content::Ports if is_whole => position(packet, headers),
        // An error opens nothing, and the task discards a fragment unless the first one has passed.
        Content::Error | Content::LaterFragment if direction == IN => return NEXT,
        // Outgoing errors and fragments could carry data anywhere, so they must belong to a flow that has passed.
        Content::Error if is_for_quoted_sender(packet, headers) && flows::is_known(key) => return NEXT,
        Content::LaterFragment if has_first_fragment(key, guard, headers) => return NEXT,
        Content::Other if packet.ethertype() == ETH_P_ARP || is_link_local_icmpv6(packet, headers) => return NEXT,
        // An IP packet without ports. Truncated errors are excluded, since `headers` has their quoted addresses.
        Content::Other if headers.icmp == 0 && matches!(packet.ethertype(), ETH_P_IP | ETH_P_IPV6) => {
            position_without_ports(packet, headers, key, direction)
        }
        // No rule can allow a packet that belongs to no identifiable flow.
        _ => return if guard.mode(direction) == ENFORCE { DROP } else { NEXT },
    };
    if position == Position::First && headers.protocol == TCP && probes::admit_syn(packet, headers, direction) {
        return NEXT;
    }

    let is_reset = headers.tcp_flags & RST != 0;
    match flows::judge(direction, position) {
        Verdict::Pass => {
            if headers.is_fragment && direction == OUT {
                // SAFETY: `judge` has returned, and with it every other reference to the key.
                let key = unsafe { &mut (*current).key };
                make_fragment_key(key, guard, headers);
                // If this fails, an enforcing guard drops the later fragments, which is the safe side.
                let _ = FRAGMENTS.insert(&*key, now(), 0);
            }
            NEXT
        }
        Verdict::PassIfEmpty if probes::has_no_data(packet, headers) => NEXT,
        // This program's own refusals reach the task as incoming resets.
        _ if is_reset && direction == IN => NEXT,
        // An error cannot come from a group's address.
        // SAFETY: nothing changes the key while it is read here.
        Verdict::Refuse if groups::is_any_group(unsafe { &(*current).key.client }) => DROP,
        Verdict::Refuse if direction == OUT && !is_reset && make_refusal(packet, headers) => {
            packet.redirect(packet.ifindex())
        }
        _ => DROP,
    }
}

/// Fills `current` with the packet's guard, its headers and the key of its flow.
#[inline(always)]
fn store_packet(packet: Packet, configured: &Guard, direction: u8, current: &mut Current) -> Content {
    let Current { guard, key, headers } = current;
    (*guard, *headers) = (*configured, Headers::default());
    let content = parse(packet, headers);

    // Both directions of a flow share one key. For an ICMP error, `headers` describes the quoted packet, which
    // went the other way. So they are the task's own in an outgoing packet, and in an incoming error.
    if (direction == IN) == (content == Content::Error) {
        headers.key_from_task(key);
    } else {
        headers.key_to_task(key);
    }
    key.protocol |= guard.tag;
    content
}

#[inline(never)]
fn parse(packet: Packet, headers: &mut Headers) -> Content {
    packet.parse(headers)
}

/// Returns the packet's position in its flow. Only TCP and SCTP mark their first packets.
#[inline(always)]
fn position(packet: Packet, headers: &Headers) -> Position {
    match headers.protocol {
        TCP if headers.tcp_flags & (SYN | ACK) == SYN => Position::First,
        SCTP if packet.read(headers.transport + SCTP_HEADER_LEN) == Some(SCTP_INIT) => Position::First,
        TCP | SCTP => Position::Later,
        _ => Position::Any,
    }
}

/// Completes the key of a packet without ports, and returns its position. An echo's id stands in for its
/// sender's port, and ICMPv6 is keyed as ICMP.
#[inline(always)]
fn position_without_ports(packet: Packet, headers: &Headers, key: &mut FlowKey, direction: u8) -> Position {
    key.task_port = 0;
    key.client_port = 0;
    if !matches!(headers.protocol, ICMP | ICMPV6) {
        return Position::Any;
    }

    key.protocol = key.protocol & !PROTOCOL_MASK | u32::from(ICMP);
    let [type_and_code, _, id]: [u16; 3] = packet.read(headers.transport).unwrap_or_default();
    let is_request = match u16::from_be(type_and_code) >> 8 {
        ECHO_REQUEST | ECHO_REQUEST_V6 => true,
        ECHO_REPLY | ECHO_REPLY_V6 => false,
        _ => return Position::First,
    };
    let task_sent_request = is_request == (direction == OUT);
    if task_sent_request {
        key.task_port = id;
    } else {
        key.client_port = id;
    }
    if is_request { Position::First } else { Position::Later }
}

/// Whether the packet is neighbour discovery or the like, which no node forwards. Pings do reach other tasks.
#[inline(always)]
fn is_link_local_icmpv6(packet: Packet, headers: &Headers) -> bool {
    let is_local = |address: &[u32; 4]| matches!(u32::from_be(address[0]), LINK_LOCAL_UNICAST | LINK_LOCAL_MULTICAST);
    headers.protocol == ICMPV6
        && headers.icmp == 0
        && (is_local(&headers.source) || is_local(&headers.destination))
        && !matches!(
            packet.read::<u8>(headers.transport).map(u16::from),
            Some(ECHO_REQUEST_V6 | ECHO_REPLY_V6)
        )
}

/// Whether an ICMP error goes to the sender of the packet that it quotes. Without this check, a task could
/// carry data to any host in errors about an allowed flow.
#[inline(always)]
fn is_for_quoted_sender(packet: Packet, headers: &Headers) -> bool {
    let [a, b, c, d] = headers.source;
    if packet.ethertype() == ETH_P_IP {
        return packet.read(ETHERNET + IPV4_DESTINATION_OFFSET) == Some(d);
    }
    packet
        .read(ETHERNET + IPV6_DESTINATION_OFFSET)
        .is_some_and(|to: [u32; 4]| (to[0] ^ a) | (to[1] ^ b) | (to[2] ^ c) | (to[3] ^ d) == 0)
}

/// Turns a flow's key into a key of `fragments`, which has the fragment id in place of the ports.
#[inline(always)]
fn make_fragment_key(key: &mut FlowKey, guard: &Guard, headers: &Headers) {
    (key.task_port, key.client_port, key.protocol) = (
        headers.fragment_id as u16,
        (headers.fragment_id >> 16) as u16,
        guard.tag,
    );
}

/// Whether this packet's first fragment has passed recently. Overwrites `key` with the fragment's key.
#[inline(always)]
fn has_first_fragment(key: &mut FlowKey, guard: &Guard, headers: &Headers) -> bool {
    make_fragment_key(key, guard, headers);
    FRAGMENTS
        .entry(key)
        .is_some_and(|passed_at| now().wrapping_sub(passed_at.get()) <= FRAGMENT_TICKS)
}

/// Keeps the answer's buffer out of the caller's stack frame.
#[inline(never)]
fn make_refusal(packet: Packet, headers: &Headers) -> bool {
    refusal::make(packet, headers)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Never reached: the verifier would refuse the loop.
    loop {}
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
