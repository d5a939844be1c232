//! Clamps TCP's maximum segment size (MSS) at published ports, so that no transfer depends on ICMP.
//!
//! The node at which a connection enters clamps both the client's SYN and the backend's SYN-ACK. So the data path of
//! the backend's node does not matter. The host's packet filter clamps the connections that tasks open to the outside.

use aya_ebpf::{bindings::__sk_buff, btf_maps::HashMap, helpers::generated::bpf_l4_csum_replace, macros::btf_map};
use ebpf_abi::{CFG_NARROW_NETWORKS, size};

use crate::{
    maps::{NO_PREALLOC, config},
    parse::{Packet, TCP},
    skb::Skb,
    wire,
};

/// By VNI, the MTU of each network that is narrower than the tunnel.
#[btf_map(name = "network_mtus")]
static NETWORK_MTUS: HashMap<u32, u32, { size::POOLS as usize }, NO_PREALLOC> = HashMap::new();

// The TCP header and its options (RFC 9293, 3.1 and 3.2).
const HEADER_LENGTH_OFFSET: u32 = 12;
const CHECKSUM_OFFSET: u32 = 16;
const SYN: u8 = 2;
const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
const OPTION_MSS: u8 = 2;
const OPTION_MSS_LEN: u8 = 4;

/// How many options are searched. Common systems put the MSS first.
const MAX_OPTIONS: u32 = 10;

/// Clamps a client's packet for a backend on the network `vni`, if it is a SYN.
#[inline(always)]
pub(crate) fn clamp_request(skb: Skb, packet: &Packet, vni: u32) {
    if packet.syn {
        clamp_mss(skb.raw(), packet.l4, u32::from(packet.v6), vni);
    }
}

/// Clamps a backend's packet, if it is a SYN-ACK.
#[inline(always)]
pub(crate) fn clamp_reply(skb: Skb, packet: &Packet) {
    if packet.proto() != TCP || packet.is_later_fragment {
        return;
    }
    // Two bytes, because Linux 6.1 does not accept the bounds check that the compiler emits for one.
    let Some(length_and_flags) = skb.at_l4::<[u8; 2]>(packet.l4 + HEADER_LENGTH_OFFSET) else {
        return;
    };

    // SAFETY: `Skb::at_l4` checked the bounds, and the packet has not moved since.
    if unsafe { (*length_and_flags)[1] } & SYN != 0 {
        clamp_mss(skb.raw(), packet.l4, u32::from(packet.v6), packet.flow.vni());
    }
}

/// Lowers the MSS in the TCP header at `l4` to what fits the network `vni`. Returns 1 if it has changed the packet.
///
/// It is a global function, so the verifier checks it once. It may move the packet, which older verifiers overlook:
/// no caller may keep a pointer into the packet.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn clamp_mss(context: *mut __sk_buff, l4: u32, v6: u32, vni: u32) -> u32 {
    let skb = Skb::new(context);
    let Some(cfg) = config() else { return 0 };
    let mut mtu = u32::from(cfg.mtu);
    if cfg.flags & CFG_NARROW_NETWORKS != 0
        && let Some(of_network) = NETWORK_MTUS.get_ptr(vni)
    {
        // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
        mtu = unsafe { *of_network };
    }
    let ip_len = if v6 != 0 { wire::IPV6_LEN } else { wire::IPV4_LEN };
    let limit = mtu.wrapping_sub(ip_len + wire::TCP_LEN) as u16;

    let Some((offset, mss)) = find_mss(skb, l4) else {
        return 0;
    };
    if mss <= limit || !skb.store(l4 + offset, &limit.to_be()) {
        return 0;
    }

    // At an odd offset the value spans two words of the checksum, so its bytes count in the other order.
    let (old, new) = if offset & 1 == 0 {
        (mss.to_be(), limit.to_be())
    } else {
        (mss.to_le(), limit.to_le())
    };
    // SAFETY: the context is valid, and the helper checks the offset.
    unsafe {
        bpf_l4_csum_replace(
            context,
            l4 + CHECKSUM_OFFSET,
            old.into(),
            new.into(),
            size_of::<u16>() as u64,
        )
    };
    1
}

/// Returns the offset of the MSS within the TCP header at `l4`, and its value.
#[inline(always)]
fn find_mss(skb: Skb, l4: u32) -> Option<(u32, u16)> {
    // One load covers the header's length and the first option, which usually is the MSS.
    let mut tail = [0u8; (wire::TCP_LEN - HEADER_LENGTH_OFFSET) as usize + OPTION_MSS_LEN as usize];
    if !skb.load(l4 + HEADER_LENGTH_OFFSET, &mut tail) {
        return None;
    }
    let header_len = u32::from(tail[0] >> 4) * 4;
    if let [.., OPTION_MSS, OPTION_MSS_LEN, high, low] = tail {
        return (header_len > wire::TCP_LEN).then_some((wire::TCP_LEN + 2, u16::from_be_bytes([high, low])));
    }

    let mut bytes = [0u8; OPTION_MSS_LEN as usize];
    let mut offset = wire::TCP_LEN;
    for _ in 0..MAX_OPTIONS {
        if offset + u32::from(OPTION_MSS_LEN) > header_len || !skb.load(l4 + offset, &mut bytes) {
            return None;
        }
        offset += match bytes {
            [OPTION_MSS, OPTION_MSS_LEN, high, low] => return Some((offset + 2, u16::from_be_bytes([high, low]))),
            [OPTION_NOP, ..] => 1,
            [OPTION_END, ..] | [_, 0 | 1, ..] => return None,
            [_, length, ..] => u32::from(length),
        };
    }
    None
}
