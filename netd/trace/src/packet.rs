//! Recognises a probe and its answer, also inside VXLAN and after address translation.
//!
//! `Filter` selects likely packets in the kernel. [`Packet::parse`] reads their headers, and `Probe::matches` decides
//! which of them belong to the trace.

use std::net::{IpAddr, SocketAddr};

use kernel::bpf::MOVED_PORTS;
use kernel::tap::Match::{self, All, Any, Byte, Half, Word};
use model::Proto;
use serde::{Deserialize, Serialize};

/// Bytes from the outer UDP header to the inner IP header: UDP 8, VXLAN 8, Ethernet 14 (RFC 7348 5).
const VXLAN_HEADERS_LEN: u32 = 30;
/// From the outer UDP header to the word whose upper 24 bits are the VNI.
const VXLAN_VNI: u32 = 12;

// Offsets and lengths in the headers of IPv4 (RFC 791), IPv6 (RFC 8200), TCP (RFC 9293) and UDP (RFC 768), in bytes.
const IPV4_ID_AND_FRAGMENT: u32 = 4;
const IPV4_PROTOCOL: u32 = 9;
const IPV4_SOURCE: u32 = 12;
const IPV4_DESTINATION: u32 = 16;
const IPV4_HEADER_LEN: u32 = 20;
const IPV6_NEXT_HEADER: u32 = 6;
const IPV6_SOURCE: u32 = 8;
const IPV6_DESTINATION: u32 = 24;
const IPV6_HEADER_LEN: u32 = 40;
/// Within an IPv6 address.
const IPV6_LAST_WORD: u32 = 12;
const SOURCE_PORT: u32 = 0;
const DESTINATION_PORT: u32 = 2;
const TCP_SEQUENCE: u32 = 4;
const TCP_ACKNOWLEDGEMENT: u32 = 8;
const TCP_FLAGS: u32 = 13;
const UDP_PAYLOAD: u32 = 8;

// The first byte of an IP header.
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
const IPV6_VERSION: u8 = 0x60;
const VERSION_MASK: u8 = 0xf0;

const FRAGMENT_OFFSET_MASK: u32 = 0x1fff;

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

/// The headers of a captured packet. For one in the tunnel, all but `outer` describe the inner packet.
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
        let ip = IpPacket::parse(bytes)?;
        let packet = ip.parse_transport()?;
        let is_vxlan = packet.kind == Kind::Datagram && packet.to.port() == vxlan_port;
        if is_vxlan && let Some(inner) = packet.decapsulate(ip.transport) {
            return Some(inner);
        }
        Some(packet)
    }

    /// Reads the packet inside this VXLAN datagram. `udp` starts at its UDP header.
    fn decapsulate(&self, udp: &[u8]) -> Option<Packet> {
        let outer = Outer {
            from: self.from.ip(),
            to: self.to,
            vni: read_u32(udp, VXLAN_VNI)? >> 8,
        };
        let inner = IpPacket::parse(udp.get(VXLAN_HEADERS_LEN as usize..)?)?.parse_transport()?;
        Some(Packet {
            outer: Some(outer),
            ..inner
        })
    }
}

struct IpPacket<'a> {
    protocol: u8,
    from: IpAddr,
    to: IpAddr,
    /// The bytes from the transport header on.
    transport: &'a [u8],
}

impl<'a> IpPacket<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        match *bytes.first()? {
            // Only the first fragment has ports.
            IPV4_WITHOUT_OPTIONS if read_u32(bytes, IPV4_ID_AND_FRAGMENT)? & FRAGMENT_OFFSET_MASK == 0 => {
                Some(IpPacket {
                    protocol: *bytes.get(IPV4_PROTOCOL as usize)?,
                    from: read_bytes::<4>(bytes, IPV4_SOURCE)?.into(),
                    to: read_bytes::<4>(bytes, IPV4_DESTINATION)?.into(),
                    transport: bytes.get(IPV4_HEADER_LEN as usize..)?,
                })
            }
            first if first & VERSION_MASK == IPV6_VERSION => Some(IpPacket {
                protocol: *bytes.get(IPV6_NEXT_HEADER as usize)?,
                from: read_bytes::<16>(bytes, IPV6_SOURCE)?.into(),
                to: read_bytes::<16>(bytes, IPV6_DESTINATION)?.into(),
                transport: bytes.get(IPV6_HEADER_LEN as usize..)?,
            }),
            _ => None,
        }
    }

    fn parse_transport(&self) -> Option<Packet> {
        let (kind, tag) = if self.protocol == Proto::Udp.number() {
            (Kind::Datagram, read_u32(self.transport, UDP_PAYLOAD).unwrap_or(0))
        } else if self.protocol == Proto::Tcp.number() {
            parse_handshake(self.transport)?
        } else {
            return None;
        };

        let port = |offset| read_bytes(self.transport, offset).map(u16::from_be_bytes);
        Some(Packet {
            outer: None,
            from: SocketAddr::new(self.from, port(SOURCE_PORT)?),
            to: SocketAddr::new(self.to, port(DESTINATION_PORT)?),
            kind,
            tag,
        })
    }
}

/// Returns the kind and the tag of a TCP segment, or `None` if it is neither a SYN nor an answer to one.
fn parse_handshake(tcp: &[u8]) -> Option<(Kind, u32)> {
    // An answer acknowledges the sequence number of the SYN plus one.
    let acknowledged = read_u32(tcp, TCP_ACKNOWLEDGEMENT)?.wrapping_sub(1);
    match tcp.get(TCP_FLAGS as usize)? & (SYN | RST | ACK) {
        SYN => Some((Kind::Syn, read_u32(tcp, TCP_SEQUENCE)?)),
        flags if flags & RST != 0 => Some((Kind::Reset, acknowledged)),
        flags if flags & SYN != 0 => Some((Kind::SynAck, acknowledged)),
        _ => None,
    }
}

fn read_bytes<const N: usize>(bytes: &[u8], offset: u32) -> Option<[u8; N]> {
    bytes.get(offset as usize..)?.first_chunk().copied()
}

fn read_u32(bytes: &[u8], offset: u32) -> Option<u32> {
    read_bytes(bytes, offset).map(u32::from_be_bytes)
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
    pub(crate) fn matches(&self, packet: &Packet, ports: &[u16]) -> bool {
        let has_destination_port = ports.contains(&packet.to.port());
        match packet.kind {
            Kind::Syn => packet.tag == self.tag || (packet.from == self.from && has_destination_port),
            // Other datagrams of one client often begin alike, so the tag counts only under another source, or
            // with a port that only the data path would choose.
            Kind::Datagram if packet.from.ip() == self.from.ip() => {
                let is_moved = MOVED_PORTS.contains(&packet.from.port()) && packet.tag == self.tag;
                has_destination_port && (packet.from == self.from || is_moved)
            }
            Kind::Datagram => has_destination_port && packet.tag == self.tag,
            Kind::SynAck | Kind::Reset => false,
        }
    }
}

/// The packets that a tap copies: those with the tag, and those with one of the ports and one of the hosts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Filter {
    pub proto: Proto,
    pub ipv6: bool,
    /// The entry node translates the probe from IPv6 to IPv4.
    #[serde(default)]
    pub translated: bool,
    pub tag: u32,
    pub ports: Vec<u16>,
    /// Empty: any host.
    pub hosts: Vec<IpAddr>,
}

impl Filter {
    /// Builds the kernel's filter, which matches these packets both bare and inside VXLAN over either IP version.
    pub(crate) fn lower(&self, vxlan_port: u16) -> Match {
        let tunnelled = |ipv6| {
            let (outer, udp) = ip_header(0, ipv6, Proto::Udp);
            All(vec![
                outer,
                Half(udp + DESTINATION_PORT, vxlan_port),
                self.match_at(udp + VXLAN_HEADERS_LEN, self.ipv6 && !self.translated),
            ])
        };
        let mut forms = vec![self.match_at(0, self.ipv6)];
        forms.extend(self.translated.then(|| self.match_at(0, false)));
        forms.extend([tunnelled(false), tunnelled(true)]);
        Any(forms)
    }

    /// Matches a packet whose IP header begins at the offset `start`.
    fn match_at(&self, start: u32, ipv6: bool) -> Match {
        let (header, transport) = ip_header(start, ipv6, self.proto);
        let ports = self.ports.iter().flat_map(|port| {
            [
                Half(transport + SOURCE_PORT, *port),
                Half(transport + DESTINATION_PORT, *port),
            ]
        });
        // The last word of an address is selective enough.
        let hosts = self
            .hosts
            .iter()
            .filter(|host| host.is_ipv6() == ipv6)
            .flat_map(|host| match host {
                IpAddr::V4(host) => [IPV4_SOURCE, IPV4_DESTINATION].map(|offset| Word(start + offset, host.to_bits())),
                IpAddr::V6(host) => [IPV6_SOURCE, IPV6_DESTINATION]
                    .map(|offset| Word(start + offset + IPV6_LAST_WORD, host.to_bits() as u32)),
            });
        let mut flow = vec![Any(ports.collect())];
        if !self.hosts.is_empty() {
            let mut hosts = Vec::from_iter(hosts);
            if self.translated {
                hosts.extend(match_translated_clients(start, ipv6));
            }
            flow.push(Any(hosts));
        }

        if self.proto == Proto::Udp {
            let tagged = Word(transport + UDP_PAYLOAD, self.tag);
            return All(vec![header, Any(vec![All(flow), tagged])]);
        }

        let flags = transport + TCP_FLAGS;
        let handshake = Any(vec![Byte(flags, SYN, SYN), Byte(flags, RST, RST)]);
        let syn = Word(transport + TCP_SEQUENCE, self.tag);
        let answer = Word(transport + TCP_ACKNOWLEDGEMENT, self.tag.wrapping_add(1));
        All(vec![header, handshake, Any(vec![All(flow), syn, answer])])
    }
}

/// Matches the sources and the destinations that may stand for a translated client, since the kernel chooses which.
fn match_translated_clients(start: u32, ipv6: bool) -> [Match; 2] {
    let offsets = if ipv6 {
        [IPV6_SOURCE + IPV6_LAST_WORD, IPV6_DESTINATION + IPV6_LAST_WORD]
    } else {
        [IPV4_SOURCE, IPV4_DESTINATION]
    };
    let [first_byte, ..] = overlay::names::NAT64_CLIENTS.octets();
    offsets.map(|offset| Byte(start + offset, u8::MAX, first_byte))
}

/// Matches an IP header without options, and returns the offset of its end.
fn ip_header(start: u32, ipv6: bool, proto: Proto) -> (Match, u32) {
    if ipv6 {
        let version = Byte(start, VERSION_MASK, IPV6_VERSION);
        let protocol = Byte(start + IPV6_NEXT_HEADER, u8::MAX, proto.number());
        (All(vec![version, protocol]), start + IPV6_HEADER_LEN)
    } else {
        let version = Byte(start, u8::MAX, IPV4_WITHOUT_OPTIONS);
        let protocol = Byte(start + IPV4_PROTOCOL, u8::MAX, proto.number());
        (All(vec![version, protocol]), start + IPV4_HEADER_LEN)
    }
}
