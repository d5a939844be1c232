//! Carries multicast, broadcast and IPv6 link-local traffic within a network, for both data paths.
//!
//! The sender's node copies a packet to the network's other local endpoints, and to each node with an endpoint. Such a
//! node copies it to its own endpoints. Only the MACs change. [`ebpf_abi::multicast`] defines the terms, and
//! `overlay/src/multicast/mod.rs` has the design.
//!
//! A hook asks [`may_concern`], then [`admit`], and returns the verdict of [`send`]. A packet that is not admitted
//! stays with the hook, which forwards nothing to a group or to a link-local address.
//!
//! The decisions are global functions, which the verifier follows only once. On a kernel without BTF those cannot
//! take the packet, so they work on the [`maps::Job`]. A function that does take it must be inlined or generic,
//! because rustc describes a library's other reachable functions as global ones.

#![no_std]

mod admission;
mod copies;
mod maps;
mod rate_limit;

pub use admission::admit;
pub use copies::send;
use ebpf_abi::multicast::{is_link_local, may_be_group};

/// Stands for the tunnel's VNI if a packet comes from a task. A VNI has only 24 bits.
pub const FROM_TASK: u32 = u32::MAX;

/// Rules out nearly all plain packets, without a lookup.
#[inline(always)]
pub fn may_concern(source: &[u32; 4], destination: &[u32; 4], protocol: u8) -> bool {
    is_link_local(source) || is_link_local(destination) || (protocol != packet::TCP && may_be_group(destination))
}
