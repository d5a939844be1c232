//! Sends packets to clients through the host's routing tables.
//!
//! A reply from a published port is redirected straight to its device, so the program looks up the route
//! itself in the forwarding information base (FIB). All functions return a tc verdict.

use aya_ebpf::{
    bindings::{
        BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_NOT_FWDED, BPF_FIB_LKUP_RET_SUCCESS,
        bpf_fib_lookup as FibParams,
    },
    helpers::generated::bpf_fib_lookup,
};
use ebpf_abi::{Addr, D_CLIENT_MTU, D_NO_ROUTE, Mac};

use crate::{
    counters::{count, drop_packet},
    filtered_ports, icmp_answer,
    maps::config,
    parse::{ICMP, ICMPV6, V6},
    skb::{SHOT, Skb},
};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// Routes the packet as the host would: out of a device, or into the host. `proto_and_family` is the IP protocol,
/// with bit 8 for IPv6. `ports` has the source in the low half and the destination in the high half.
#[inline(never)]
pub(crate) fn route(skb: Skb, proto_and_family: u32, src: &Addr, dst: &Addr, ports: u32) -> i32 {
    let Some(cfg) = config() else { return SHOT };

    // SAFETY: all zeros is a valid `FibParams`.
    let mut lookup: FibParams = unsafe { core::mem::zeroed() };
    // The lookup requires an input device with forwarding on. The VXLAN device always has it.
    lookup.ifindex = cfg.vxlan_ifindex;
    lookup.l4_protocol = proto_and_family as u8;
    lookup.sport = ports as u16;
    lookup.dport = (ports >> 16) as u16;
    lookup.__bindgen_anon_1.tot_len = skb.segment_len(proto_and_family & V6 != 0) as u16;
    if proto_and_family & V6 != 0 {
        lookup.family = AF_INET6;
        lookup.__bindgen_anon_3.ipv6_src = src.w;
        lookup.__bindgen_anon_4.ipv6_dst = dst.w;
    } else {
        lookup.family = AF_INET;
        lookup.__bindgen_anon_3.ipv4_src = src.w[3];
        lookup.__bindgen_anon_4.ipv4_dst = dst.w[3];
    }

    filtered_ports::copy_reply_to_host(skb, proto_and_family, lookup.sport);

    // SAFETY: `lookup` is readable and writable for its size.
    let result = unsafe { bpf_fib_lookup(skb.raw().cast(), &mut lookup, size_of::<FibParams>() as i32, 0) } as u32;
    match result {
        BPF_FIB_LKUP_RET_SUCCESS => {
            if !skb.set_macs(&mac(&lookup.dmac), &mac(&lookup.smac)) {
                return drop_packet(D_NO_ROUTE);
            }
            skb.redirect(lookup.ifindex)
        }
        // The neighbour is unknown, or the device has none: let the kernel resolve it.
        BPF_FIB_LKUP_RET_NO_NEIGH => skb.redirect_neigh(lookup.ifindex),
        // SAFETY: with this result, the union holds the route's MTU.
        BPF_FIB_LKUP_RET_FRAG_NEEDED => {
            answer_too_big(skb, proto_and_family, unsafe { lookup.__bindgen_anon_1.mtu_result })
        }
        // An address of the host.
        BPF_FIB_LKUP_RET_NOT_FWDED => to_host(skb),
        _ => drop_packet(D_NO_ROUTE),
    }
}

/// Reports the route's MTU to the published address. `from_host` passes the error on to the backend.
#[inline(always)]
fn answer_too_big(skb: Skb, proto_and_family: u32, mtu: u16) -> i32 {
    count(D_CLIENT_MTU);
    if matches!(proto_and_family & 0xff, ICMP | ICMPV6)
        || !icmp_answer::make_too_big(skb, proto_and_family & V6 != 0, u32::from(mtu))
    {
        return SHOT;
    }
    to_host(skb)
}

/// Delivers to a local process through the loopback, whose MAC is all zeros.
#[inline(always)]
pub(crate) fn to_host(skb: Skb) -> i32 {
    let zero = [0; 3];
    if !skb.set_macs(&zero, &zero) {
        return drop_packet(D_NO_ROUTE);
    }
    skb.to_host()
}

#[inline(always)]
fn mac(octets: &[u8; 6]) -> Mac {
    ebpf_abi::mac(*octets)
}
