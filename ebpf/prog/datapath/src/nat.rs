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
        let Some(ip) = skb.at::<[u32; wire::IPV6_WORDS]>(ETH) else {
            return false;
        };
        addrs_diff = addr_diff(true, &from.saddr, &to.saddr) + addr_diff(true, &from.daddr, &to.daddr);
        // SAFETY: `Skb::at` checked the bounds, and the packet has not moved since.
        let ip = unsafe { &mut *ip };
        ip[wire::IPV6_SOURCE_WORD] = to.saddr.w[0];
        ip[wire::IPV6_SOURCE_WORD + 1] = to.saddr.w[1];
        ip[wire::IPV6_SOURCE_WORD + 2] = to.saddr.w[2];
        ip[wire::IPV6_SOURCE_WORD + 3] = to.saddr.w[3];
        ip[wire::IPV6_DESTINATION_WORD] = to.daddr.w[0];
        ip[wire::IPV6_DESTINATION_WORD + 1] = to.daddr.w[1];
        ip[wire::IPV6_DESTINATION_WORD + 2] = to.daddr.w[2];
        ip[wire::IPV6_DESTINATION_WORD + 3] = to.daddr.w[3];
    } else {
        let Some(ip) = skb.at::<[u32; wire::IPV4_WORDS]>(ETH) else {
            return false;
        };
        addrs_diff = addr_diff(false, &from.saddr, &to.saddr) + addr_diff(false, &from.daddr, &to.daddr);
        // SAFETY: `Skb::at` checked the bounds of the whole header, which includes the checksum.
        unsafe {
            (*ip)[wire::IPV4_SOURCE_WORD] = to.saddr.w[wire::MAPPED_IPV4_WORD];
            (*ip)[wire::IPV4_DESTINATION_WORD] = to.daddr.w[wire::MAPPED_IPV4_WORD];
            let checksum = (ip as *mut u16).add(const { wire::IPV4_CHECKSUM_OFFSET as usize / size_of::<u16>() });
            *checksum = !fold16(u64::from(!*checksum) + fold32(addrs_diff));
        }
    }

    // Only the first fragment has a transport header.
    if packet.is_later_fragment {
        return true;
    }

    let ports_change = from.sport != to.sport || from.dport != to.dport;
    if ports_change {
        let Some(l4) = skb.at_l4::<[u16; 2]>(packet.l4) else {
            return false;
        };
        // SAFETY: `Skb::at_l4` checked the bounds, and the packet has not moved since.
        unsafe { *l4 = [to.sport, to.dport] };
    }

    let (checksum_offset, flags) = match packet.proto() {
        TCP => (packet.l4 + wire::TCP_CHECKSUM_OFFSET, 0),
        UDP => (packet.l4 + wire::UDP_CHECKSUM_OFFSET, u64::from(BPF_F_MARK_MANGLED_0)),
        // SCTP's checksum has no pseudo header, so the addresses do not affect it.
        SCTP if ports_change => {
            return sctp::update_checksum(skb, packet, pack_ports(from.sport ^ to.sport, from.dport ^ to.dport));
        }
        _ => return true,
    };

    // SAFETY: `skb` is this run's context, the helpers check the offset, and no packet pointer is used afterwards.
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
