//! Recognises a probe and its answer, also inside VXLAN and after address translation.

use std::net::{IpAddr, SocketAddr};

use kernel::tap::Match::{self, All, Any, Byte, Half, Word};
use model::Proto;
use serde::{Deserialize, Serialize};

/// Bytes from the outer UDP header to the inner IP header: UDP 8, VXLAN 8, Ethernet 14 (RFC 7348 5).
const VXLAN: u32 = 30;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Syn,
    SynAck,
    Reset,
    Datagram,
}

/// The outer headers of a packet in the tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outer {
    pub from: IpAddr,
    pub to: SocketAddr,
    pub vni: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packet {
    pub(crate) outer: Option<Outer>,
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) kind: Kind,
    /// A value that translation keeps: the sequence number of the SYN, or the first four bytes of a datagram.
    pub(crate) tag: u32,
}

impl Packet {
    /// Reads a datagram or a packet of a TCP handshake, from its IP header on.
    pub fn parse(bytes: &[u8], vxlan_port: u16) -> Option<Packet> {
        let (packet, transport) = plain(bytes)?;
        let inner = || {
            let outer = Outer {
                from: packet.from.ip(),
                to: packet.to,
                vni: word(transport, 12)? >> 8,
            };
            let (inner, _) = plain(transport.get(VXLAN as usize..)?)?;
            Some(Packet {
                outer: Some(outer),
                ..inner
            })
        };
        let tunnelled = packet.kind == Kind::Datagram && packet.to.port() == vxlan_port;
        tunnelled.then(inner).flatten().or(Some(packet))
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    field(bytes, at).map(u32::from_be_bytes)
}

/// Also returns the bytes from the transport header on.
fn plain(ip: &[u8]) -> Option<(Packet, &[u8])> {
    let (proto, from, to, transport): (_, IpAddr, IpAddr, _) = match *ip.first()? {
        // Only the first fragment has ports.
        0x45 if word(ip, 4)? & 0x1fff == 0 => (
            *ip.get(9)?,
            field::<4>(ip, 12)?.into(),
            field::<4>(ip, 16)?.into(),
            ip.get(20..)?,
        ),
        0x60..=0x6f => (
            *ip.get(6)?,
            field::<16>(ip, 8)?.into(),
            field::<16>(ip, 24)?.into(),
            ip.get(40..)?,
        ),
        _ => return None,
    };
    let acknowledged = || word(transport, 8).map(|next| next.wrapping_sub(1));
    let (kind, tag) = match (proto, transport.get(13).map(|flags| flags & (SYN | RST | ACK))) {
        (17, _) => (Kind::Datagram, word(transport, 8).unwrap_or(0)),
        (6, Some(SYN)) => (Kind::Syn, word(transport, 4)?),
        (6, Some(flags)) if flags & RST != 0 => (Kind::Reset, acknowledged()?),
        (6, Some(flags)) if flags & SYN != 0 => (Kind::SynAck, acknowledged()?),
        _ => return None,
    };
    let port = |at| field(transport, at).map(u16::from_be_bytes);
    let (from, to) = (SocketAddr::new(from, port(0)?), SocketAddr::new(to, port(2)?));
    Some((
        Packet {
            outer: None,
            from,
            to,
            kind,
            tag,
        },
        transport,
    ))
}

/// The first packet of the traced connection, as its client sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    pub(crate) proto: Proto,
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) tag: u32,
}

impl Probe {
    /// Whether `packet` is this probe. `ports` holds the destination port and its targets.
    pub(crate) fn is(&self, packet: &Packet, ports: &[u16]) -> bool {
        let onward = ports.contains(&packet.to.port());
        match packet.kind {
            Kind::Syn => packet.tag == self.tag || (packet.from == self.from && onward),
            // Other datagrams of one client often begin alike, so the tag counts only under another source.
            Kind::Datagram if packet.from.ip() == self.from.ip() => onward && packet.from == self.from,
            Kind::Datagram => onward && packet.tag == self.tag,
            Kind::SynAck | Kind::Reset => false,
        }
    }
}

/// The packets that a tap copies: those with the tag, and those with one of the ports and one of the hosts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Filter {
    pub proto: Proto,
    pub ipv6: bool,
    pub tag: u32,
    pub ports: Vec<u16>,
    /// Empty: any host.
    pub hosts: Vec<IpAddr>,
}

impl Filter {
    pub(crate) fn lower(&self, vxlan_port: u16) -> Match {
        let tunnelled = |ipv6| {
            let (outer, udp) = ip_header(0, ipv6, Proto::Udp);
            All(vec![outer, Half(udp + 2, vxlan_port), self.at(udp + VXLAN)])
        };
        Any(vec![self.at(0), tunnelled(false), tunnelled(true)])
    }

    fn at(&self, start: u32) -> Match {
        let (header, transport) = ip_header(start, self.ipv6, self.proto);
        let ports = self
            .ports
            .iter()
            .flat_map(|port| [Half(transport, *port), Half(transport + 2, *port)]);
        // The last word of an address is selective enough.
        let hosts = self.hosts.iter().flat_map(|host| match host {
            IpAddr::V4(host) => [12, 16].map(|at| Word(start + at, host.to_bits())),
            IpAddr::V6(host) => [20, 36].map(|at| Word(start + at, host.to_bits() as u32)),
        });
        let mut flow = vec![Any(ports.collect())];
        flow.extend((!self.hosts.is_empty()).then(|| Any(hosts.collect())));
        if self.proto == Proto::Udp {
            return All(vec![header, Any(vec![All(flow), Word(transport + 8, self.tag)])]);
        }
        let handshake = Any(vec![Byte(transport + 13, SYN, SYN), Byte(transport + 13, RST, RST)]);
        let (syn, answer) = (
            Word(transport + 4, self.tag),
            Word(transport + 8, self.tag.wrapping_add(1)),
        );
        All(vec![header, handshake, Any(vec![All(flow), syn, answer])])
    }
}

/// Matches an IP header without options, and returns the offset of its end.
fn ip_header(start: u32, ipv6: bool, proto: Proto) -> (Match, u32) {
    let (version, proto_at, length) = match ipv6 {
        true => (Byte(start, 0xf0, 0x60), 6, 40),
        false => (Byte(start, 0xff, 0x45), 9, 20),
    };
    (
        All(vec![version, Byte(start + proto_at, 0xff, proto.number())]),
        start + length,
    )
}
