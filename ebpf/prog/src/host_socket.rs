//! Recognises connections that the host accepted before netd took their port.

use aya_ebpf::helpers::generated::{bpf_sk_release, bpf_skc_lookup_tcp};
use ebpf_abi::Flow;

use crate::skb::Skb;

/// `BPF_F_CURRENT_NETNS`.
const THIS_NETNS: u64 = u64::MAX;
/// Sizes of the two forms of `bpf_sock_tuple`. A [`Flow`] begins with the second.
const TUPLE_V4: u32 = 12;
const TUPLE_V6: u32 = 36;

/// Whether the host has a socket for this TCP flow. A listener counts, because Docker forwards by DNAT beside one.
#[inline(never)]
pub(crate) fn exists(skb: Skb, f: &Flow, v6: bool) -> bool {
    let four = [
        f.saddr.w[3],
        f.daddr.w[3],
        u32::from(f.sport) | u32::from(f.dport) << 16,
    ];
    let (tuple, size) = if v6 {
        (core::ptr::from_ref(f).cast::<u32>(), TUPLE_V6)
    } else {
        (four.as_ptr(), TUPLE_V4)
    };
    // SAFETY: the helper only reads `size` bytes of the tuple.
    let socket = unsafe { bpf_skc_lookup_tcp(skb.raw().cast(), tuple.cast_mut().cast(), size, THIS_NETNS, 0) };
    if socket.is_null() {
        return false;
    }
    // SAFETY: the lookup took this reference.
    unsafe { bpf_sk_release(socket.cast()) };
    true
}
