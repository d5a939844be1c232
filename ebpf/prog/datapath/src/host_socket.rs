//! Recognises the connections of the host's own sockets.
//!
//! [`crate::balance`] leaves their packets to the host, so that publishing a port does not cut them. They are also the
//! only packets that a task on an internal network may send to its host.

use aya_ebpf::helpers::generated::{bpf_sk_lookup_udp, bpf_sk_release, bpf_skc_lookup_tcp};
use ebpf_abi::Flow;

use crate::{parse::UDP, skb::Skb};

/// `BPF_F_CURRENT_NETNS`.
const THIS_NETNS: u64 = u64::MAX;
/// Sizes of the two forms of `bpf_sock_tuple`.
const TUPLE_V4: u32 = 12;
const TUPLE_V6: u32 = 36;
/// `BPF_TCP_ESTABLISHED`, also the state of a connected UDP socket.
const CONNECTED: u32 = 1;
/// `BPF_TCP_LISTEN`.
const LISTENING: u32 = 10;

/// Whether the host has a socket for this flow. A UDP socket counts only if it is connected. A TCP listener
/// counts too, because Docker holds one on each port that it forwards by DNAT.
#[inline(always)]
pub(crate) fn exists<const PROTO: u32>(skb: Skb, flow: &Flow, v6: bool) -> bool {
    find::<PROTO, true>(skb, flow, v6)
}

/// Like [`exists`], but no listener counts.
#[inline(always)]
pub(crate) fn is_connected<const PROTO: u32>(skb: Skb, flow: &Flow, v6: bool) -> bool {
    find::<PROTO, false>(skb, flow, v6)
}

#[inline(never)]
fn find<const PROTO: u32, const COUNTS_LISTENER: bool>(skb: Skb, flow: &Flow, v6: bool) -> bool {
    let src = &flow.saddr.w;
    let dst = &flow.daddr.w;
    let ports = u32::from(flow.sport) | u32::from(flow.dport) << 16;
    // One buffer for both forms: the verifier of Linux 6.1 cannot tell which size goes with which buffer.
    let mut tuple = [src[0], src[1], src[2], src[3], dst[0], dst[1], dst[2], dst[3], ports];
    if !v6 {
        tuple[0] = src[3];
        tuple[1] = dst[3];
        tuple[2] = ports;
    }
    let size = if v6 { TUPLE_V6 } else { TUPLE_V4 };

    // SAFETY: the helper only reads `size` bytes of the tuple.
    let socket = unsafe {
        match PROTO {
            UDP => bpf_sk_lookup_udp(skb.raw().cast(), tuple.as_mut_ptr().cast(), size, THIS_NETNS, 0),
            _ => bpf_skc_lookup_tcp(skb.raw().cast(), tuple.as_mut_ptr().cast(), size, THIS_NETNS, 0),
        }
    };
    if socket.is_null() {
        return false;
    }

    // SAFETY: the socket is readable until its release.
    let state = unsafe { (*socket).state };
    let owns_flow = match PROTO {
        UDP => state == CONNECTED,
        _ => COUNTS_LISTENER || state != LISTENING,
    };
    // SAFETY: the lookup took this reference.
    unsafe { bpf_sk_release(socket.cast()) };
    owns_flow
}
