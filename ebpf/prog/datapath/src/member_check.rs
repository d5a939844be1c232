//! Checks that a packet from the VXLAN device comes from a member. [`crate::direct_tunnel`] leaves the packets of
//! unknown senders to that device, so they end here too.
//!
//! A *member* is a node of the cluster. The maps name it by 32 bits, its *vtep*: its IPv4 address, or on an
//! IPv6 underlay a handle made from its id. With encryption, the outer source is the node's IPv4 address
//! inside WireGuard instead.

use aya_ebpf::{
    bindings::BPF_F_TUNINFO_IPV6, btf_maps::HashMap, helpers::generated::bpf_skb_get_tunnel_key, macros::btf_map,
};
use ebpf_abi::{
    Addr, D_NOT_MEMBER, D_SPOOF_MEMBER, D_TUNNEL, NodeCfg, size,
    underlay::{CFG_IPV6_TUNNEL, ENCRYPTED_IFINDEX, vtep_handle},
};

use crate::{
    direct_tunnel::Sender,
    maps::{MEMBERS, NO_PREALLOC},
    parse::Packet,
    skb::Skb,
    tunnel_key::ShortKey,
};

/// Each member's vtep, by an outer source address from which it cannot be computed.
#[btf_map(name = "vtep_handles")]
static VTEP_HANDLES: HashMap<Addr, u32, { size::MEMBERS as usize }, NO_PREALLOC> = HashMap::new();

/// Identifies the member that sent the packet. `Err` holds the reason for dropping it.
#[inline(always)]
pub(crate) fn sender(skb: Skb, cfg: &NodeCfg) -> Result<Sender, u32> {
    let ipv6 = cfg.flags & CFG_IPV6_TUNNEL != 0;
    let encrypted = skb.ifindex() == ENCRYPTED_IFINDEX;
    let flags = u64::from(if ipv6 && !encrypted { BPF_F_TUNINFO_IPV6 } else { 0 });
    let mut key = ShortKey::default();
    // SAFETY: the key is writable for its size. The call fails for the other family, so no IPv4 source can pose as a
    // handle.
    if unsafe { bpf_skb_get_tunnel_key(skb.raw(), (&raw mut key).cast(), size_of::<ShortKey>() as u32, flags) } != 0 {
        return Err(D_TUNNEL);
    }

    let mut vtep = key.remote.w[0].to_be();
    if ipv6 && encrypted {
        // Both a handle and an inner address end with the node's id.
        vtep = vtep_handle(key.remote.w[0]);
    }
    // Plain IPv6 and encrypted IPv4 need a lookup.
    if ipv6 != encrypted {
        // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
        vtep = unsafe { *VTEP_HANDLES.get_ptr(&key.remote).ok_or(D_NOT_MEMBER)? };
        if encrypted {
            // The filter behind WireGuard has checked the MAC.
            return Ok(Sender { vni: key.vni, vtep });
        }
    }

    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    let member = unsafe { *MEMBERS.get_ptr(vtep).ok_or(D_NOT_MEMBER)? };
    if !skb.src_mac().is_some_and(|mac| member.may_send_as(&mac)) {
        return Err(D_SPOOF_MEMBER);
    }
    Ok(Sender { vni: key.vni, vtep })
}

/// Whether the source is a member's data-path address.
#[inline(never)]
pub(crate) fn is_from_member(packet: &Packet) -> bool {
    packet.v6 && VTEP_HANDLES.get_ptr(&packet.flow.saddr).is_some()
        || !packet.v6 && MEMBERS.get_ptr(packet.flow.saddr.w[3]).is_some()
}
