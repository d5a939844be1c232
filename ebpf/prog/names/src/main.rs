//! Answers the cluster's names at the egress of `lo` in a task's namespace. Every other packet passes unchanged.
//!
//! `dns::answer` is the reference: a test in `kernel` compares the replies of both.
//!
//! The program turns a DNS query into its reply, so names resolve even while netd is down. [`packet`] reads the
//! headers, [`query`] the question, [`maps`] finds the name among the networks that this namespace sees (its *view*),
//! and [`reply`] writes the answer. See `kernel/src/bpf/names/mod.rs`.
#![no_std]
#![no_main]
#![allow(unreachable_pub, reason = "the macro makes entry points of its own")]

mod maps;
mod packet;
mod query;
mod reply;

use aya_ebpf::{macros::classifier, programs::TcContext};
use ebpf_abi::names::{LISTENER_PORT, NameEntry, NameKey};

use crate::{
    packet::{DNS_PORT, Headers, Listener, NEXT, Packet, SWALLOW},
    query::Query,
};

#[classifier]
pub fn netd_names(ctx: TcContext) -> i32 {
    answer(Packet(ctx.skb.skb)).unwrap_or(NEXT)
}

/// Returns the verdict for a query that the program handles, or `None` for a packet that passes on.
#[inline(always)]
fn answer(packet: Packet) -> Option<i32> {
    // Large values are filled in place: returning them would double their share of the 512 bytes of stack.
    let mut headers = Headers::default();
    packet.read_udp(&mut headers)?;
    let view = maps::view(packet.class_id())?;
    // While netd is down, Docker's NAT rule may move queries to another port. Such views have `any_port`.
    let is_dns_port = headers.destination_port == DNS_PORT;
    if headers.destination != view.address || (!is_dns_port && view.any_port == 0) || view.retired != 0 {
        return None;
    }

    // The socket that listens for DNS here shows whether a netd runs that keeps the table current.
    let listener = match packet.listener(&headers, LISTENER_PORT.to_be()) {
        Listener::Absent => packet.listener(&headers, DNS_PORT),
        found => found,
    };
    if listener == Listener::Foreign {
        // Nobody updates the table any more, so it must stay unused even after this listener ends.
        view.retired = 1;
        return None;
    }
    if listener == Listener::Netd {
        maps::end_absence();
    }

    let query = Query::parse(packet, &headers)?;
    let mut entry = NameEntry::default();
    let mut key = NameKey::default();
    if query.read_name(packet, &mut key).is_some()
        && maps::find(view, &mut key, &mut entry).is_some()
        && !query.may_be_forwarded(&key, &entry)
    {
        maps::count_answer();
        return reply::from_entry(packet, &mut headers, &query, &entry);
    }

    // The table has no answer. Leave the query to netd, or to the server to which NAT has moved it.
    if listener == Listener::Netd || !is_dns_port {
        return None;
    }
    // netd may only be restarting, and will answer the client's next try.
    if maps::is_absence_short() {
        return Some(SWALLOW);
    }
    // An unconnected socket never sees the ICMP refusal, and would wait for its timeout.
    reply::server_failure(packet, &mut headers, &query)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Never reached: the verifier would refuse the loop.
    loop {}
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
