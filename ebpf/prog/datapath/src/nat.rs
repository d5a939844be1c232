//! Rewrites addresses and ports, and updates checksums.
//!
//! Updates are incremental (RFC 1624). That preserves partial checksums (from a local socket), complete ones (from a
//! NIC) and UDP's "no checksum".

use aya_ebpf::{
    bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR},
    helpers::generated::{bpf_csum_update, bpf_l4_csum_replace},
};
use ebpf_abi::{Addr, Flow};

use crate::{
    parse::{Packet, SCTP, TCP, UDP},
    sctp,
    skb::{ETH, Skb},
    wire,
};

/// One's complement difference between words: what a checksum over `old` must be changed by.
#[inline(always)]
pub(crate) fn word_diff(old: u32, new: u32) -> u64 {
    u64::from(!old) + u64::from(new)
}

/// Like [`word_diff`], for whole addresses. Two IPv4-mapped addresses differ in their last word alone.
#[inline(always)]
pub(crate) fn addr_diff(v6: bool, old: &Addr, new: &Addr) -> u64 {
    let last = word_diff(old.w[3], new.w[3]);
    if !v6 {
        return last;
    }
    last + word_diff(old.w[0], new.w[0]) + word_diff(old.w[1], new.w[1]) + word_diff(old.w[2], new.w[2])
}

/// Folds a sum of differences to the 32 bits that the helpers take.
#[inline(always)]
pub(crate) fn fold32(sum: u64) -> u64 {
    let sum = (sum & 0xffff_ffff) + (sum >> 32);
    (sum & 0xffff_ffff) + (sum >> 32)
}

/// Folds to 16 bits, not inverted.
#[inline(always)]
pub(crate) fn fold16(sum: u64) -> u16 {
    let sum = fold32(sum);
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    sum as u16
}

/// Rewrites the packet's addresses and ports to those of `to`. Returns false if the packet is truncated or a
/// checksum cannot be updated.
#[inline(always)]
pub(crate) fn rewrite(skb: Skb, packet: &Packet, to: &Flow) -> bool {
    let from = &packet.flow;
    let addrs_diff;
    if packet.v6 {
        let Some(ip) = skb.at::<[u32; 10]>(ETH) else {
            return false;
        };
        addrs_diff = addr_diff(true, &from.saddr, &to.saddr) + addr_diff(true, &from.daddr, &to.daddr);
        // SAFETY: within the packet.
        let ip = unsafe { &mut *ip };
        // Words 2 to 5 are the source, and words 6 to 9 the destination.
        ip[2] = to.saddr.w[0];
        ip[3] = to.saddr.w[1];
        ip[4] = to.saddr.w[2];
        ip[5] = to.saddr.w[3];
        ip[6] = to.daddr.w[0];
        ip[7] = to.daddr.w[1];
        ip[8] = to.daddr.w[2];
        ip[9] = to.daddr.w[3];
    } else {
        let Some(ip) = skb.at::<[u32; 5]>(ETH) else {
            return false;
        };
        addrs_diff = addr_diff(false, &from.saddr, &to.saddr) + addr_diff(false, &from.daddr, &to.daddr);
        // SAFETY: within the packet; the header checksum is the second half of the third word.
        unsafe {
            (*ip)[3] = to.saddr.w[3];
            (*ip)[4] = to.daddr.w[3];
            let checksum = (ip as *mut u16).add(5);
            *checksum = !fold16(u64::from(!*checksum) + fold32(addrs_diff));
        }
    }

    if packet.is_later_fragment {
        return true;
    }

    let ports_change = from.sport != to.sport || from.dport != to.dport;
    if ports_change {
        let Some(l4) = skb.at_l4::<[u16; 2]>(packet.l4) else {
            return false;
        };
        // SAFETY: within the packet.
        unsafe { *l4 = [to.sport, to.dport] };
    }

    let (checksum_offset, flags) = match packet.proto() {
        TCP => (packet.l4 + wire::TCP_CHECKSUM_OFFSET, 0),
        UDP => (packet.l4 + wire::UDP_CHECKSUM_OFFSET, u64::from(BPF_F_MARK_MANGLED_0)),
        SCTP if ports_change => {
            return sctp::update_checksum(skb, packet, pack_ports(from.sport ^ to.sport, from.dport ^ to.dport));
        }
        _ => return true,
    };

    // SAFETY: helper calls on the packet at hand; no packet pointer is used afterwards.
    unsafe {
        if ports_change {
            let diff = word_diff(pack_ports(from.sport, from.dport), pack_ports(to.sport, to.dport));
            if bpf_l4_csum_replace(skb.raw(), checksum_offset, 0, fold32(diff), flags) != 0 {
                return false;
            }
        }
        let diff = fold32(addrs_diff);
        if bpf_l4_csum_replace(skb.raw(), checksum_offset, 0, diff, flags | u64::from(BPF_F_PSEUDO_HDR)) != 0 {
            return false;
        }
        if packet.v6 {
            // With CHECKSUM_COMPLETE the helper also subtracts the difference from the packet's sum. That suits IPv4,
            // whose header checksum cancels the address change. IPv6 has none, so add it back (as BPF_F_IPV6 does from
            // Linux 6.16). For other checksum modes the call fails harmlessly.
            bpf_csum_update(skb.raw(), diff as u32);
        }
    }
    true
}

/// Two ports as one word, as they lie in the packet.
#[inline(always)]
pub(crate) fn pack_ports(sport: u16, dport: u16) -> u32 {
    u32::from(sport) | u32::from(dport) << 16
}
