//! The translator: turns IPv6 packets into IPv4 and back, without any state (RFC 7915).
//!
//! It runs at the far end of a veth, and returns each packet to the host in the other family. The host's NAT has
//! already put both IPv6 addresses into [`ebpf_abi::nat64::PREFIX`], and conntrack remembers the real ones. See
//! `overlay/src/nat64.rs`.
//!
//! [`header`] reads and builds IP headers, [`icmp`] maps errors, and [`checksum`] fills in the few checksums that
//! change.

#![no_std]
#![no_main]
#![allow(unreachable_pub, reason = "the macro makes entry points of its own")]

mod checksum;
mod header;
mod icmp;

use aya_ebpf::{
    bindings::{BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_RECOMPUTE_CSUM, bpf_adj_room_mode::BPF_ADJ_ROOM_NET},
    helpers::generated::{bpf_skb_adjust_room, bpf_skb_change_proto},
    macros::classifier,
    programs::TcContext,
};
use ebpf_abi::nat64::{CLIENTS, CLIENTS_LEN, MARK};
use packet::{DROP, ETH_P_IP, ETH_P_IPV6, ETHERNET, ICMP, ICMPV6, Packet, UDP};

use crate::header::{FRAGMENT_LEN, IPV4_LEN, IPV6_LEN, IpHeader};

const ETHERTYPE_OFFSET: u32 = 12;
const UDP_CHECKSUM_OFFSET: u32 = 6;

/// Translates a packet and sends it back through the veth. Both of its MACs are those of the host's end already.
#[classifier]
pub fn netd_nat64(ctx: TcContext) -> i32 {
    let packet = Packet(ctx.skb.skb);
    let translated = match packet.ethertype() {
        ETH_P_IPV6 => translate_to_ipv4(packet),
        ETH_P_IP => translate_to_ipv6(packet),
        _ => None,
    };
    match translated {
        Some(()) => packet.redirect(packet.ifindex()),
        None => DROP,
    }
}

/// Translates a client's packet. Extension headers are left out.
#[inline(always)]
fn translate_to_ipv4(packet: Packet) -> Option<()> {
    let mut header = IpHeader::read_ipv6(packet, ETHERNET)?;
    if !is_client(header.source) {
        return None;
    }

    packet.set_mark(MARK);
    if header.protocol == ICMPV6 {
        return translate_error_to_ipv4(packet, header);
    }

    // The route to the host's own address learns no path MTU. TCP has its MSS instead.
    header.ignores_path_mtu = header.protocol == UDP && is_from_local_socket(packet);
    change_family(packet, ETH_P_IP, header.len - IPV6_LEN, 0)?;
    write(packet, ETHERNET, &header.build_ipv4())
}

/// Translates a task's packet. Options are left out.
#[inline(always)]
fn translate_to_ipv6(packet: Packet) -> Option<()> {
    let header = IpHeader::read_ipv4(packet, ETHERNET)?;
    if !is_client(header.destination) {
        return None;
    }

    packet.set_mark(0);
    if header.protocol == ICMP {
        return translate_error_to_ipv6(packet, header);
    }
    if header.is_fragment() {
        change_family(packet, ETH_P_IPV6, header.len - IPV4_LEN, FRAGMENT_LEN)?;
        write(packet, ETHERNET + IPV6_LEN, &header.build_fragment_header())?;
        return write(packet, ETHERNET, &header.build_ipv6());
    }

    change_family(packet, ETH_P_IPV6, header.len - IPV4_LEN, 0)?;
    write(packet, ETHERNET, &header.build_ipv6())?;

    // IPv4 allows a datagram without a checksum, and IPv6 does not.
    let transport = ETHERNET + IPV6_LEN;
    if header.protocol == UDP && packet.read::<u16>(transport + UDP_CHECKSUM_OFFSET)? == 0 {
        let seed = header.pseudo_header_sum();
        checksum::fill_in(packet, transport, header.payload_len, UDP_CHECKSUM_OFFSET, seed)?;
    }
    Some(())
}

/// Translates an ICMPv6 error, and the header of the packet that it quotes.
#[inline(always)]
fn translate_error_to_ipv4(packet: Packet, mut outer: IpHeader) -> Option<()> {
    let quoted = IpHeader::read_ipv6(packet, ETHERNET + outer.len + icmp::LEN)?.into_quote()?;
    let error = icmp::map_to_ipv4(packet.read(ETHERNET + outer.len)?, quoted.protocol)?;
    outer.protocol = ICMP;
    outer.payload_len = outer.payload_len.checked_sub(quoted.len)? + IPV4_LEN;

    let message = ETHERNET + IPV4_LEN;
    change_family(packet, ETH_P_IP, outer.len - IPV6_LEN + quoted.len, IPV4_LEN)?;
    write(packet, ETHERNET, &outer.build_ipv4())?;
    write(packet, message, &error)?;
    write(packet, message + icmp::LEN, &quoted.build_ipv4())?;
    checksum::fill_in(packet, message, outer.payload_len, icmp::CHECKSUM_OFFSET, 0)
}

/// Translates an ICMP error, and the header of the packet that it quotes.
#[inline(always)]
fn translate_error_to_ipv6(packet: Packet, mut outer: IpHeader) -> Option<()> {
    let quoted = IpHeader::read_ipv4(packet, ETHERNET + outer.len + icmp::LEN)?.into_quote()?;
    let error = icmp::map_to_ipv6(packet.read(ETHERNET + outer.len)?)?;
    if outer.is_fragment() {
        return None;
    }
    outer.protocol = ICMPV6;
    outer.payload_len = outer.payload_len.checked_sub(quoted.len)? + IPV6_LEN;

    let message = ETHERNET + IPV6_LEN;
    change_family(packet, ETH_P_IPV6, outer.len - IPV4_LEN + quoted.len, IPV6_LEN)?;
    write(packet, ETHERNET, &outer.build_ipv6())?;
    write(packet, message, &error)?;
    write(packet, message + icmp::LEN, &quoted.build_ipv6())?;
    let seed = outer.pseudo_header_sum();
    checksum::fill_in(packet, message, outer.payload_len, icmp::CHECKSUM_OFFSET, seed)
}

#[inline(always)]
fn is_client(address: u32) -> bool {
    (u32::from_be(address) ^ CLIENTS.to_bits()) >> (32 - CLIENTS_LEN) == 0
}

/// A forwarded packet has lost its socket when it entered the host.
#[inline(always)]
fn is_from_local_socket(packet: Packet) -> bool {
    // SAFETY: the context is valid for the whole run, and the union only pads the pointer.
    unsafe { !(*packet.0).__bindgen_anon_2.sk.is_null() }
}

/// Resizes the fixed IP header for the family of `ethertype`, and replaces the `removed` bytes behind it with room for
/// `added` ones. A packet of several segments stays one, and a pending checksum stays pending.
#[inline(always)]
fn change_family(packet: Packet, ethertype: u32, removed: u32, added: u32) -> Option<()> {
    // SAFETY: the context is valid. The helper may move the packet, and no pointer into it is held.
    if unsafe { bpf_skb_change_proto(packet.0, ethertype as u16, 0) } != 0 {
        return None;
    }

    let growth = added as i32 - removed as i32;
    let flags = BPF_F_ADJ_ROOM_FIXED_GSO.into();
    // SAFETY: as above.
    if growth != 0 && unsafe { bpf_skb_adjust_room(packet.0, growth, BPF_ADJ_ROOM_NET, flags) } != 0 {
        return None;
    }
    packet.write(ETHERTYPE_OFFSET, &(ethertype as u16), 0)
}

/// Writes behind the Ethernet header, and updates the sum that a network card may have taken of these bytes.
#[inline(always)]
fn write<T>(packet: Packet, offset: u32, value: &T) -> Option<()> {
    packet.write(offset, value, BPF_F_RECOMPUTE_CSUM)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Never reached: the verifier would refuse the loop.
    loop {}
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
