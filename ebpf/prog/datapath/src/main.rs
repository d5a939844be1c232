//! The kernel programs of the eBPF data path, one per hook.
//!
//! | hook | attached to | module |
//! |---|---|---|
//! | `from_netdev` | ingress of every device that can receive for an address of the host | [`hooks::netdev`] |
//! | `from_host` | ingress of the host's `lo` | [`hooks::host`] |
//! | `from_overlay` | ingress of the external VXLAN device | [`hooks::overlay`] |
//! | `from_ep` | ingress of the host side veth of each endpoint | [`hooks::endpoint`] |
//! | `from_exit` | ingress of the veth by which the host returns replies to other nodes' tasks | [`hooks::exit`] |
//!
//! # Terms
//!
//! - An *endpoint* is the interface of a task (a container or process) on an overlay network, which a VNI names.
//! - A *service* has a virtual IP (VIP) and published ports. Its *backends* are the endpoints that serve it.
//! - A *member* is a node of the cluster, and its *vtep* is its tunnel address.
//!
//! # Modules
//!
//! | job | start at |
//! |---|---|
//! | reading packets | [`skb`], [`parse`], [`fragments`] |
//! | choosing a backend | [`balance`], [`affinity`], [`schedule`] |
//! | translation and delivery | [`deliver`], [`nat`], [`reverse_nat`], [`kept_ports`], [`fib`] |
//! | flows straight to a task | [`direct_flows`], [`direct_nat`] |
//! | VXLAN | [`tunnel_send`], [`direct_tunnel`], [`member_check`] |
//! | ICMP and ARP | [`icmp_answer`], [`icmp_error`], [`neighbour`] |
//! | help from the host's netfilter | [`detour`], [`masqueraded`], [`filtered_ports`] |
//! | defence against floods | [`probation`], [`budget`] |
//!
//! # Rules
//!
//! - Code that runs for each packet is `#[inline(always)]`.
//! - Code that runs rarely (ICMP, new flows, neighbours) is `#[inline(never)]`, which keeps the 512 bytes of stack
//!   free for the common path. Such a function takes at most five arguments.
//! - No `&mut` points into a map that others can reach meanwhile. Entries are cells ([`packet::map_entry`]), and
//!   the working memory is borrowed in parts ([`scratch`]).
//! - Every packet pointer is taken again after a helper that may move the packet.
//! - Values of a hash map are copied before a helper that can sleep in the map, because an LRU entry can be given
//!   to another flow meanwhile.
#![no_std]
#![no_main]
#![allow(unreachable_pub, reason = "the macro makes entry points of its own")]

mod affinity;
mod arguments;
mod balance;
mod budget;
mod client_checks;
mod clock;
mod counters;
mod deliver;
mod detour;
mod detour_state;
mod direct_flows;
mod direct_nat;
mod direct_tunnel;
mod egress;
mod fib;
mod filtered_ports;
mod flow_counters;
mod flow_map;
mod fragments;
mod gateway;
mod gateway_maps;
mod groups;
mod hairpin;
mod headers;
mod hooks;
mod host_socket;
mod icmp_answer;
mod icmp_error;
mod icmp_quote;
mod ipvs_fragments;
mod kept_ports;
mod link_layer;
mod loads;
mod maps;
mod masqueraded;
mod member_check;
mod mss;
mod nat;
mod neighbour;
mod options;
mod parse;
mod port_ranges;
mod probation;
mod proxy_ports;
mod reply_check;
mod reverse_entry;
mod reverse_nat;
mod routes;
mod schedule;
mod scratch;
mod sctp;
mod service_lookup;
mod skb;
mod sticky;
mod tunnel_key;
mod tunnel_send;
mod wire;

use aya_ebpf::{macros::classifier, programs::TcContext};

use crate::skb::Skb;

/// Ingress of a device of the host.
#[classifier]
#[inline(always)]
pub fn from_netdev(ctx: TcContext) -> i32 {
    hooks::netdev::run(Skb::new(ctx.skb.skb))
}

/// Ingress of the host's loopback.
#[classifier]
pub fn from_host(ctx: TcContext) -> i32 {
    hooks::host::run(Skb::new(ctx.skb.skb))
}

/// Ingress of the external VXLAN device.
#[classifier]
pub fn from_overlay(ctx: TcContext) -> i32 {
    hooks::overlay::run(Skb::new(ctx.skb.skb))
}

/// Ingress of an endpoint's host side veth.
#[classifier]
#[inline(always)]
pub fn from_ep(ctx: TcContext) -> i32 {
    hooks::endpoint::run(Skb::new(ctx.skb.skb))
}

/// Ingress of the exit's peer, on a node that has the egress address of other nodes' tasks.
#[classifier]
pub fn from_exit(ctx: TcContext) -> i32 {
    hooks::exit::run(Skb::new(ctx.skb.skb))
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Never reached: the verifier would refuse the loop, so the optimiser must have removed every panic.
    loop {}
}

/// `bpf_fib_lookup` and other helpers require a GPL-compatible licence. This is the kernel's spelling of the dual
/// licence.
#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
