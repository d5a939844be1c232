//! Sends packets to clients through the host's routing tables.

use aya_ebpf::{
    bindings::{
        BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_NOT_FWDED, BPF_FIB_LKUP_RET_SUCCESS,
        bpf_fib_lookup as FibParams,
    },
    helpers::generated::bpf_fib_lookup,
};
use ebpf_abi::{Addr, D_CLIENT_MTU, D_NO_ROUTE, Mac};

use crate::{
    counters::{count, drop},
    icmp_answer,
    maps::config,
    parse::{ICMP, ICMPV6, V6},
    skb::{SHOT, Skb},
};

/// Routes the packet as the host would: out of a device, or into the host. `kind` is the IP protocol, with bit 8 for
/// IPv6. `ports` has the source in the low half and the destination in the high half.
#[inline(never)]
pub(crate) fn route(skb: Skb, kind: u32, src: &Addr, dst: &Addr, ports: u32) -> i32 {
    let Some(cfg) = config() else { return SHOT };
    // SAFETY: all zeros is a valid `FibParams`.
    let mut q: FibParams = unsafe { core::mem::zeroed() };
    // The lookup requires an input device with forwarding on. The VXLAN device always has it.
    q.ifindex = cfg.vxlan_ifindex;
    q.l4_protocol = kind as u8;
    q.sport = ports as u16;
    q.dport = (ports >> 16) as u16;
    q.__bindgen_anon_1.tot_len = skb.segment_len(kind & V6 != 0) as u16;
    if kind & V6 != 0 {
        q.family = 10;
        q.__bindgen_anon_3.ipv6_src = src.w;
        q.__bindgen_anon_4.ipv6_dst = dst.w;
    } else {
        q.family = 2;
        q.__bindgen_anon_3.ipv4_src = src.w[3];
        q.__bindgen_anon_4.ipv4_dst = dst.w[3];
    }
    // SAFETY: `q` is readable and writable for its size.
    let found = unsafe { bpf_fib_lookup(skb.raw().cast(), &mut q, size_of::<FibParams>() as i32, 0) } as u32;
    match found {
        BPF_FIB_LKUP_RET_SUCCESS => {
            if !skb.set_macs(&mac(&q.dmac), &mac(&q.smac)) {
                return drop(D_NO_ROUTE);
            }
            skb.redirect(q.ifindex)
        }
        // The neighbour is unknown, or the device has none: let the kernel resolve it.
        BPF_FIB_LKUP_RET_NO_NEIGH => skb.redirect_neigh(q.ifindex),
        // SAFETY: with this result, the union holds the route's MTU.
        BPF_FIB_LKUP_RET_FRAG_NEEDED => too_big(skb, kind, unsafe { q.__bindgen_anon_1.mtu_result }),
        // An address of the host.
        BPF_FIB_LKUP_RET_NOT_FWDED => to_host(skb),
        _ => drop(D_NO_ROUTE),
    }
}

/// Reports the route's MTU to the published address. `from_host` passes the error on to the backend.
#[inline(always)]
fn too_big(skb: Skb, kind: u32, mtu: u16) -> i32 {
    count(D_CLIENT_MTU);
    if matches!(kind & 0xff, ICMP | ICMPV6) || !icmp_answer::make_too_big(skb, kind & V6 != 0, u32::from(mtu)) {
        return SHOT;
    }
    to_host(skb)
}

/// Delivers to a local process through the loopback, whose MAC is all zeros.
#[inline(always)]
pub(crate) fn to_host(skb: Skb) -> i32 {
    let zero = [0; 3];
    if !skb.set_macs(&zero, &zero) {
        return drop(D_NO_ROUTE);
    }
    skb.to_host()
}

#[inline(always)]
fn mac(o: &[u8; 6]) -> Mac {
    ebpf_abi::mac(*o)
}
