//! Observes marked UDP datagrams before and after the host's firewall, whichever socket holds their port.
//!
//! A datagram is *marked* if its payload begins with given bytes. If a probe shows on a device but is not
//! delivered, the host has dropped it.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::{AsFd, BorrowedFd},
};

use super::raw_socket::{RawSocket, SNAP_LEN};
use crate::socket_option;

const IPV4_SOURCE_OFFSET: usize = 12;
const IPV6_SOURCE_OFFSET: usize = 8;
const ALL_DEVICES: u32 = 0;
const IPV4_HEADER_LEN: usize = 20;
const IPV6_HEADER_LEN: usize = 40;
const UDP_HEADER_LEN: usize = 8;
/// Packets that one read takes from a socket, so that a flood cannot hold the reader.
const MAX_PACKETS_PER_READ: usize = 4096;

/// The point at which a datagram was observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// On a device, in either direction, with this source address.
    OnDevice(IpAddr),
    /// Reassembled and accepted by the input chains.
    Delivered,
}

/// A socket at one point of observation.
struct TapSocket {
    socket: RawSocket,
    payload_offset: usize,
    locate: fn(&[u8; SNAP_LEN]) -> Seen,
}

/// Observes the marked datagrams of both IP families, on the devices and after the firewall.
pub struct DatagramTap {
    mark: Vec<u8>,
    sockets: Vec<TapSocket>,
}

impl DatagramTap {
    /// Observes datagrams whose payload begins with `mark`. Dropping the tap blocks for some milliseconds.
    pub fn open(mark: &[u8]) -> io::Result<DatagramTap> {
        let v4_payload = IPV4_HEADER_LEN + UDP_HEADER_LEN;
        let v6_payload = IPV6_HEADER_LEN + UDP_HEADER_LEN;
        let mut sockets = vec![
            TapSocket {
                socket: RawSocket::packet(ALL_DEVICES, v4_payload, mark)?,
                payload_offset: v4_payload,
                locate: on_device_v4,
            },
            TapSocket {
                socket: RawSocket::packet(ALL_DEVICES, v6_payload, mark)?,
                payload_offset: v6_payload,
                locate: on_device_v6,
            },
            TapSocket {
                socket: RawSocket::udp(libc::AF_INET, v4_payload, mark)?,
                payload_offset: v4_payload,
                locate: |_| Seen::Delivered,
            },
        ];

        // A raw IPv6 socket receives no IP header.
        match RawSocket::udp(libc::AF_INET6, UDP_HEADER_LEN, mark) {
            Err(e) if e.raw_os_error() == Some(libc::EAFNOSUPPORT) => {}
            socket => sockets.push(TapSocket {
                socket: socket?,
                payload_offset: UDP_HEADER_LEN,
                locate: |_| Seen::Delivered,
            }),
        }
        Ok(DatagramTap {
            mark: mark.to_vec(),
            sockets,
        })
    }

    /// Takes the queued datagrams, each with the `N` bytes after its mark.
    pub fn read<const N: usize>(&self) -> Vec<(Seen, [u8; N])> {
        let mut datagrams = Vec::new();
        for tap in &self.sockets {
            for packet in std::iter::from_fn(|| tap.socket.receive()).take(MAX_PACKETS_PER_READ) {
                // A raw socket may queue other packets before its filter is attached.
                if let Some(rest) = packet[tap.payload_offset..].strip_prefix(self.mark.as_slice())
                    && let Some(bytes) = rest.first_chunk()
                {
                    datagrams.push(((tap.locate)(&packet), *bytes));
                }
            }
        }
        datagrams
    }
}

/// Receives the marked datagrams of one family that the host's firewall accepts.
///
/// While it is open the kernel clones every incoming datagram, those of the tunnel too. So keep it only briefly.
pub struct MarkedDatagrams {
    mark: Vec<u8>,
    socket: RawSocket,
    /// The offset of the UDP header.
    udp_offset: usize,
}

impl MarkedDatagrams {
    pub fn open(ipv6: bool, mark: &[u8]) -> io::Result<MarkedDatagrams> {
        let (family, udp_offset) = if ipv6 {
            (libc::AF_INET6, 0)
        } else {
            (libc::AF_INET, IPV4_HEADER_LEN)
        };
        Ok(MarkedDatagrams {
            mark: mark.to_vec(),
            socket: RawSocket::udp(family, udp_offset + UDP_HEADER_LEN, mark)?,
            udp_offset,
        })
    }

    /// Takes the queued datagrams for `port`, each with its sender and the `N` bytes after its mark.
    pub fn read<const N: usize>(&self, port: u16) -> Vec<(SocketAddr, [u8; N])> {
        let packets = std::iter::from_fn(|| self.socket.receive_from()).take(MAX_PACKETS_PER_READ);
        let marked = packets.filter_map(|(packet, from)| {
            let (udp, payload) = packet[self.udp_offset..].split_at(UDP_HEADER_LEN);
            let source = u16::from_be_bytes([udp[0], udp[1]]);
            let destination = u16::from_be_bytes([udp[2], udp[3]]);
            let rest = payload.strip_prefix(self.mark.as_slice())?.first_chunk()?;
            (destination == port).then_some((SocketAddr::new(from, source), *rest))
        });
        marked.collect()
    }
}

impl AsFd for MarkedDatagrams {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.fd()
    }
}

fn on_device_v4(packet: &[u8; SNAP_LEN]) -> Seen {
    let address: [u8; 4] = std::array::from_fn(|i| packet[IPV4_SOURCE_OFFSET + i]);
    Seen::OnDevice(address.into())
}

fn on_device_v6(packet: &[u8; SNAP_LEN]) -> Seen {
    let address: [u8; 16] = std::array::from_fn(|i| packet[IPV6_SOURCE_OFFSET + i]);
    Seen::OnDevice(address.into())
}

/// Sets whether a socket's datagrams may be fragmented. If not, they leave whole and with "don't fragment",
/// whichever path MTU the kernel has learned.
pub fn allow_fragments(socket: &UdpSocket, allow: bool) -> io::Result<()> {
    // Both families number these modes alike.
    let mode = if allow {
        libc::IP_PMTUDISC_DONT
    } else {
        libc::IP_PMTUDISC_PROBE
    };
    match socket.local_addr()?.ip() {
        IpAddr::V4(_) => socket_option::set(socket.as_fd(), libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &mode),
        IpAddr::V6(_) => socket_option::set(socket.as_fd(), libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, &mode),
    }
}
