//! Builds and parses packets of ARP (RFC 826, RFC 5227) and neighbour discovery (RFC 4861), without
//! Ethernet headers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use model::Mac;

/// The start of an ARP packet for IPv4 on Ethernet.
pub(super) const ARP: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_REPLY: [u8; 2] = [0, 2];
const ARP_OPERATION_OFFSET: usize = 6;
const ARP_SENDER_OFFSET: usize = 14;
const ARP_TARGET_OFFSET: usize = 24;

/// The offset of the next header in an IPv6 packet. The hop limit follows it.
pub(super) const NEXT_HEADER_OFFSET: usize = 6;
const IPV6_SOURCE_OFFSET: usize = 8;
const ICMP_TYPE_OFFSET: usize = 40;
const ICMP_CHECKSUM: std::ops::Range<usize> = 42..44;
const ICMP_TARGET_OFFSET: usize = 48;

pub(super) const ICMPV6: u8 = 58;
/// The hop limit that proves a sender on the link.
pub(super) const ON_LINK: u8 = 255;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const FLAG_OVERRIDE: u8 = 0x20;
const OPTION_SOURCE_MAC: u8 = 1;
const OPTION_TARGET_MAC: u8 = 2;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// What a received packet says about its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NeighbourMessage {
    /// It has this address.
    Has(IpAddr),
    /// It has the address `own`, and asks who has `target`.
    Asks { own: IpAddr, target: IpAddr },
    /// It tests whether the address is free.
    Probes(IpAddr),
}

impl NeighbourMessage {
    /// Returns `None` for a packet that is neither ARP, nor a solicitation or advertisement from the link.
    pub fn parse(packet: &[u8]) -> Option<NeighbourMessage> {
        if packet.starts_with(&ARP) {
            let sender = IpAddr::from(bytes_at::<4>(packet, ARP_SENDER_OFFSET)?);
            let target = IpAddr::from(bytes_at::<4>(packet, ARP_TARGET_OFFSET)?);
            let is_reply = bytes_at(packet, ARP_OPERATION_OFFSET)? == ARP_REPLY;
            return Some(Self::classify(sender, target, is_reply));
        }

        let ip_version = packet.first()? >> 4;
        if ip_version != 6 || bytes_at(packet, NEXT_HEADER_OFFSET)? != [ICMPV6, ON_LINK] {
            return None;
        }
        let sender = IpAddr::from(bytes_at::<16>(packet, IPV6_SOURCE_OFFSET)?);
        let target = IpAddr::from(bytes_at::<16>(packet, ICMP_TARGET_OFFSET)?);
        match *packet.get(ICMP_TYPE_OFFSET)? {
            SOLICITATION => Some(Self::classify(sender, target, false)),
            ADVERTISEMENT => Some(NeighbourMessage::Has(target)),
            _ => None,
        }
    }

    fn classify(sender: IpAddr, target: IpAddr, is_arp_reply: bool) -> NeighbourMessage {
        if sender.is_unspecified() {
            NeighbourMessage::Probes(target)
        } else if is_arp_reply || sender == target {
            NeighbourMessage::Has(sender)
        } else {
            NeighbourMessage::Asks { own: sender, target }
        }
    }

    /// The address that the sender says it has.
    pub fn senders_address(self) -> Option<IpAddr> {
        match self {
            NeighbourMessage::Has(own) | NeighbourMessage::Asks { own, .. } => Some(own),
            NeighbourMessage::Probes(_) => None,
        }
    }
}

/// A packet to send.
pub struct NeighbourPacket {
    pub(super) ethertype: libc::c_int,
    pub(super) to: [u8; 6],
    pub bytes: Vec<u8>,
}

impl NeighbourPacket {
    /// Asks for `target` without a source address, so that no neighbour table changes.
    pub fn probe(mac: Mac, target: IpAddr) -> NeighbourPacket {
        match target {
            IpAddr::V4(target) => arp_request(mac, Ipv4Addr::UNSPECIFIED, target),
            IpAddr::V6(target) => discovery_packet(
                Ipv6Addr::UNSPECIFIED,
                solicited_group(target),
                SOLICITATION,
                target,
                None,
            ),
        }
    }

    /// Asks for `target` as the kernel does. `own` should be of the same family.
    pub fn query(mac: Mac, own: IpAddr, target: IpAddr) -> NeighbourPacket {
        match (own, target) {
            (IpAddr::V4(own), IpAddr::V4(target)) => arp_request(mac, own, target),
            (IpAddr::V6(own), IpAddr::V6(target)) => {
                discovery_packet(own, solicited_group(target), SOLICITATION, target, Some(mac))
            }
            _ => NeighbourPacket::probe(mac, target),
        }
    }

    /// Makes all neighbours that know `address` send to `mac`.
    pub fn announcement(mac: Mac, address: IpAddr) -> NeighbourPacket {
        match address {
            IpAddr::V4(address) => arp_request(mac, address, address),
            IpAddr::V6(address) => discovery_packet(address, ALL_NODES, ADVERTISEMENT, address, Some(mac)),
        }
    }
}

fn bytes_at<const N: usize>(packet: &[u8], offset: usize) -> Option<[u8; N]> {
    packet.get(offset..)?.first_chunk().copied()
}

/// Returns the solicited-node multicast group of `address` (RFC 4291 2.7.1).
pub(super) fn solicited_group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c])
}

fn arp_request(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> NeighbourPacket {
    NeighbourPacket {
        ethertype: libc::ETH_P_ARP,
        to: [0xff; 6],
        bytes: [
            &ARP[..],
            &ARP_REQUEST,
            &mac.0,
            &sender.octets(),
            &[0; 6],
            &target.octets(),
        ]
        .concat(),
    }
}

fn discovery_packet(from: Ipv6Addr, group: Ipv6Addr, kind: u8, target: Ipv6Addr, mac: Option<Mac>) -> NeighbourPacket {
    let (flags, option) = if kind == ADVERTISEMENT {
        (FLAG_OVERRIDE, OPTION_TARGET_MAC)
    } else {
        (0, OPTION_SOURCE_MAC)
    };
    // Type, code, checksum, flags and three reserved bytes.
    let mut body = [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target.octets()].concat();
    if let Some(mac) = mac {
        // An option's length counts units of 8 bytes.
        body.extend([option, 1]);
        body.extend(mac.0);
    }

    // Version 6 without traffic class or flow label, payload length, next header and hop limit.
    let length = body.len() as u8;
    let header = [0x60, 0, 0, 0, 0, length, ICMPV6, ON_LINK];
    let mut bytes = [&header[..], &from.octets(), &group.octets(), &body].concat();

    // The checksum covers the body and a pseudo-header of both addresses, the length and the protocol.
    let words = bytes[IPV6_SOURCE_OFFSET..]
        .chunks(2)
        .map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]])));
    let sum = words.sum::<u32>() + u32::from(length) + u32::from(ICMPV6);
    // One's complement addition is addition modulo 0xffff.
    let checksum = !((sum % 0xffff) as u16);
    bytes[ICMP_CHECKSUM].copy_from_slice(&checksum.to_be_bytes());

    // A group's MAC is 33:33 and the last four bytes of its address (RFC 2464 7).
    let [.., a, b, c, d] = group.octets();
    NeighbourPacket {
        ethertype: libc::ETH_P_IPV6,
        to: [0x33, 0x33, a, b, c, d],
        bytes,
    }
}
