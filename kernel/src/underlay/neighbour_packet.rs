//! Packets of ARP (RFC 826, RFC 5227) and neighbour discovery (RFC 4861), from their network header on.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use model::Mac;

/// The start of an ARP packet for IPv4 on Ethernet.
pub(super) const ARP: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REPLY: [u8; 2] = [0, 2];
pub(super) const ICMPV6: u8 = 58;
/// The hop limit that proves a sender on the link.
pub(super) const ON_LINK: u8 = 255;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const OVERRIDE: u8 = 0x20;
const SOURCE_MAC: u8 = 1;
const TARGET_MAC: u8 = 2;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The statement of a received packet about its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NeighbourMessage {
    Has(IpAddr),
    /// It has the address `own`, and asks who has `target`.
    Asks {
        own: IpAddr,
        target: IpAddr,
    },
    /// It tests whether the address is free.
    Probes(IpAddr),
}

impl NeighbourMessage {
    pub fn parse(packet: &[u8]) -> Option<NeighbourMessage> {
        let v4 = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<4>()?));
        let v6 = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<16>()?));
        let (sender, target) = if packet.starts_with(&ARP) {
            (v4(14)?, v4(24)?)
        } else {
            match (packet.first()? >> 4, packet.get(6..8)?, *packet.get(40)?) {
                (6, [ICMPV6, ON_LINK], SOLICITATION) => (v6(8)?, v6(48)?),
                (6, [ICMPV6, ON_LINK], ADVERTISEMENT) => return v6(48).map(NeighbourMessage::Has),
                _ => return None,
            }
        };
        let is_arp_reply = packet.starts_with(&ARP) && packet.get(6..8) == Some(&ARP_REPLY);
        Some(if sender.is_unspecified() {
            NeighbourMessage::Probes(target)
        } else if is_arp_reply || sender == target {
            NeighbourMessage::Has(sender)
        } else {
            NeighbourMessage::Asks { own: sender, target }
        })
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
            IpAddr::V4(target) => arp(mac, Ipv4Addr::UNSPECIFIED, target),
            IpAddr::V6(target) => discovery(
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
            (IpAddr::V4(own), IpAddr::V4(target)) => arp(mac, own, target),
            (IpAddr::V6(own), IpAddr::V6(target)) => {
                discovery(own, solicited_group(target), SOLICITATION, target, Some(mac))
            }
            _ => NeighbourPacket::probe(mac, target),
        }
    }

    /// Makes all neighbours that know `address` send to `mac`.
    pub fn announcement(mac: Mac, address: IpAddr) -> NeighbourPacket {
        match address {
            IpAddr::V4(address) => arp(mac, address, address),
            IpAddr::V6(address) => discovery(address, ALL_NODES, ADVERTISEMENT, address, Some(mac)),
        }
    }
}

pub(super) fn solicited_group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c])
}

fn arp(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> NeighbourPacket {
    NeighbourPacket {
        ethertype: libc::ETH_P_ARP,
        to: [0xff; 6],
        bytes: [&ARP[..], &[0, 1], &mac.0, &sender.octets(), &[0; 6], &target.octets()].concat(),
    }
}

fn discovery(from: Ipv6Addr, group: Ipv6Addr, kind: u8, target: Ipv6Addr, mac: Option<Mac>) -> NeighbourPacket {
    let (flags, option) = if kind == ADVERTISEMENT {
        (OVERRIDE, TARGET_MAC)
    } else {
        (0, SOURCE_MAC)
    };
    let mut body = [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target.octets()].concat();
    if let Some(mac) = mac {
        body.extend([option, 1]);
        body.extend(mac.0);
    }
    let length = body.len() as u8;
    let header = [0x60, 0, 0, 0, 0, length, ICMPV6, ON_LINK];
    let mut bytes = [&header[..], &from.octets(), &group.octets(), &body].concat();
    let words = bytes[8..]
        .chunks(2)
        .map(|w| u32::from(u16::from_be_bytes([w[0], w[1]])));
    let sum = words.sum::<u32>() + u32::from(length) + u32::from(ICMPV6);
    // One's complement addition is addition modulo 0xffff.
    bytes[42..44].copy_from_slice(&(!((sum % 0xffff) as u16)).to_be_bytes());
    let [.., a, b, c, d] = group.octets();
    NeighbourPacket {
        ethertype: libc::ETH_P_IPV6,
        to: [0x33, 0x33, a, b, c, d],
        bytes,
    }
}
