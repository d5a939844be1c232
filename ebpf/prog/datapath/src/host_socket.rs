//! Recognises connections that the host accepted before netd took their port.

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

/// Whether the host has a socket for this flow. A TCP listener counts, because Docker forwards by DNAT beside one.
#[inline(never)]
pub(crate) fn exists<const PROTO: u32>(skb: Skb, f: &Flow, v6: bool) -> bool {
    let (s, d) = (&f.saddr.w, &f.daddr.w);
    let ports = u32::from(f.sport) | u32::from(f.dport) << 16;
    // One buffer for both forms: the verifier of Linux 6.1 cannot tell which size goes with which buffer.
    let mut tuple = [s[0], s[1], s[2], s[3], d[0], d[1], d[2], d[3], ports];
    if !v6 {
        (tuple[0], tuple[1], tuple[2]) = (s[3], d[3], ports);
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
    let counts = PROTO != UDP || unsafe { (*socket).state } == CONNECTED;
    // SAFETY: the lookup took this reference.
    unsafe { bpf_sk_release(socket.cast()) };
    counts
}
