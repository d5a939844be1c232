//! Turns a client's packet into a plain Ethernet frame, which all other code expects.
//!
//! Packets of tun, WireGuard and PPP devices lack the Ethernet header. Frames may have a priority tag (VLAN 0). Only
//! packets for published ports change, because other programs on the hook expect the device's own format.

use aya_ebpf::{
    btf_maps::HashMap,
    helpers::generated::{bpf_skb_change_head, bpf_skb_vlan_pop},
    macros::btf_map,
};
use ebpf_abi::{
    NodeCfg,
    underlay::{CFG_L3_DEVICES, MAX_L3_DEVICES},
};

use crate::{
    balance::{find_service, has_published_source},
    icmp_quote,
    maps::NO_PREALLOC,
    masqueraded,
    parse::{Packet, Parsed, parse_at},
    scratch::scratch,
    skb::{ETH, Skb},
    wire,
};

#[btf_map(name = "l3_devices")]
static L3_DEVICES: HashMap<u32, u32, { MAX_L3_DEVICES as usize }, NO_PREALLOC> = HashMap::new();

/// Bits of a VLAN tag that hold the id (IEEE 802.1Q 9.6).
const VLAN_ID: u32 = 0xfff;

/// Makes the packet an untagged Ethernet frame. Returns false if it must go on to the host as it is.
#[inline(always)]
pub(crate) fn normalize_frame(skb: Skb, cfg: &NodeCfg) -> bool {
    if skb.vlan_present() != 0 {
        // A VLAN's packets come again on the VLAN's own device, untagged.
        return skb.vlan_tci() & VLAN_ID == 0 && is_published(skb, ETH) && pop_tag(skb);
    }
    if cfg.flags & CFG_L3_DEVICES != 0 && L3_DEVICES.get_ptr(skb.ifindex()).is_some() {
        return is_published(skb, 0) && push_ethernet(skb);
    }
    true
}

/// Whether the IP packet at offset `l3` is for a published port, or is an error about a reply from one.
#[inline(never)]
fn is_published(skb: Skb, l3: usize) -> bool {
    let mut packet = Packet::default();
    match parse_at(skb, l3, 0, &mut packet) {
        Parsed::Ports if find_service(&packet.flow, 0).is_some() => true,
        Parsed::Ports => {
            masqueraded::note_request(&packet);
            false
        }
        // SAFETY: nothing that this function calls borrows the scratch.
        Parsed::Icmp => unsafe { scratch() }
            .is_some_and(|scratch| icmp_quote::read(skb, &packet, 0, scratch) && has_published_source(&scratch.quoted)),
        _ => false,
    }
}

#[inline(always)]
fn pop_tag(skb: Skb) -> bool {
    // SAFETY: `skb` is this run's context. The helper may move the packet, and no pointer into it is held.
    unsafe { bpf_skb_vlan_pop(skb.raw()) == 0 }
}

/// Prepends an Ethernet header with zero MACs, and returns whether that worked. The kernel removes the header
/// again when it redirects a packet to a device that has none.
#[inline(always)]
fn push_ethernet(skb: Skb) -> bool {
    // SAFETY: `skb` is this run's context. The helper may move the packet, and no pointer into it is held.
    let pushed = unsafe { bpf_skb_change_head(skb.raw(), ETH as u32, 0) == 0 };
    pushed && skb.store(wire::ETHERTYPE_OFFSET as u32, &(skb.protocol() as u16))
}
