//! Observes marked UDP datagrams before and after the host's firewall, whichever socket holds their port.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::{AsFd, BorrowedFd},
};

use super::raw_socket::{RawSocket, SNAP};
use crate::socket_option;

/// Lengths of headers, in bytes.
const IPV4: usize = 20;
const IPV6: usize = 40;
const UDP: usize = 8;
/// Packets that one read takes from a socket, so that a flood cannot hold the reader.
const BURST: usize = 4096;

/// The point at which a datagram was observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// On a device, in either direction, with this source address.
    OnDevice(IpAddr),
    /// Reassembled and accepted by the input chains.
    Delivered,
}

type Locate = fn(&[u8; SNAP]) -> Seen;

pub struct DatagramTap {
    mark: Vec<u8>,
    /// Each with the offset of the payload.
    sockets: Vec<(RawSocket, usize, Locate)>,
}

impl DatagramTap {
    /// Observes datagrams whose payload begins with `mark`. Dropping the tap blocks for some milliseconds.
    pub fn open(mark: &[u8]) -> io::Result<DatagramTap> {
        let (v4, v6) = (IPV4 + UDP, IPV6 + UDP);
        let mut sockets: Vec<(RawSocket, usize, Locate)> = vec![
            (RawSocket::packet(0, v4, mark)?, v4, source::<12, 4>),
            (RawSocket::packet(0, v6, mark)?, v6, source::<8, 16>),
            (RawSocket::udp(libc::AF_INET, v4, mark)?, v4, |_| Seen::Delivered),
        ];
        match RawSocket::udp(libc::AF_INET6, UDP, mark) {
            Err(e) if e.raw_os_error() == Some(libc::EAFNOSUPPORT) => {}
            socket => sockets.push((socket?, UDP, |_| Seen::Delivered)),
        }
        Ok(DatagramTap {
            mark: mark.to_vec(),
            sockets,
        })
    }

    /// Takes the queued datagrams, each with the `N` bytes after its mark.
    pub fn read<const N: usize>(&self) -> Vec<(Seen, [u8; N])> {
        let mut out = Vec::new();
        for (socket, offset, locate) in &self.sockets {
            for packet in std::iter::from_fn(|| socket.receive()).take(BURST) {
                // A raw socket may queue other packets before its filter is attached.
                let rest = packet[*offset..].strip_prefix(self.mark.as_slice());
                out.extend(rest.and_then(|rest| Some((locate(&packet), *rest.first_chunk()?))));
            }
        }
        out
    }
}

/// Receives the marked datagrams of one family that the host's firewall accepts.
///
/// While it is open the kernel clones every incoming datagram, those of the tunnel too. So keep it only briefly.
pub struct MarkedDatagrams {
    mark: Vec<u8>,
    socket: RawSocket,
    /// The offset of the UDP header.
    header: usize,
}

impl MarkedDatagrams {
    pub fn open(ipv6: bool, mark: &[u8]) -> io::Result<MarkedDatagrams> {
        let (family, header) = if ipv6 {
            (libc::AF_INET6, 0)
        } else {
            (libc::AF_INET, IPV4)
        };
        Ok(MarkedDatagrams {
            mark: mark.to_vec(),
            socket: RawSocket::udp(family, header + UDP, mark)?,
            header,
        })
    }

    /// Takes the queued datagrams for `port`, each with its sender and the `N` bytes after its mark.
    pub fn read<const N: usize>(&self, port: u16) -> Vec<(SocketAddr, [u8; N])> {
        let packets = std::iter::from_fn(|| self.socket.receive_from()).take(BURST);
        let marked = packets.filter_map(|(packet, from)| {
            let (udp, payload) = packet[self.header..].split_at(UDP);
            let [source, destination] = [0, 2].map(|at| u16::from_be_bytes([udp[at], udp[at + 1]]));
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

fn source<const AT: usize, const LENGTH: usize>(packet: &[u8; SNAP]) -> Seen
where
    IpAddr: From<[u8; LENGTH]>,
{
    let address: [u8; LENGTH] = std::array::from_fn(|i| packet[AT + i]);
    Seen::OnDevice(address.into())
}

/// With `false`, datagrams leave whole and with "don't fragment", whichever path MTU the kernel has learned.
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
