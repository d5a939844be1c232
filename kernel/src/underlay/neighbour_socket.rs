//! Sends and receives ARP or neighbour discovery on one device, bypassing the host's firewall.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, UdpSocket},
};

use model::Mac;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use super::{
    neighbour_packet::{ARP, ICMPV6, NEXT_HEADER_OFFSET, NeighbourMessage, NeighbourPacket, ON_LINK, solicited_group},
    raw_socket::RawSocket,
};

/// Most packets that one call reads, so that a flood cannot hold the caller.
const MAX_PACKETS: usize = 4096;

/// A non-blocking packet socket for the neighbour protocol of one IP family.
pub struct NeighbourSocket {
    socket: RawSocket,
    device: u32,
    /// For IPv6, keeps the device in the address's solicited-node group.
    _membership: Option<UdpSocket>,
}

impl NeighbourSocket {
    /// Opens a socket on the ifindex `device`. It receives the packets of `address`'s family, including other
    /// machines' queries for that address.
    pub fn open(device: u32, address: IpAddr) -> io::Result<NeighbourSocket> {
        let (socket, _membership) = match address {
            IpAddr::V4(_) => (RawSocket::of_ethertype(device, libc::ETH_P_ARP, 0, &ARP)?, None),
            IpAddr::V6(address) => (
                RawSocket::of_ethertype(device, libc::ETH_P_IPV6, NEXT_HEADER_OFFSET, &[ICMPV6, ON_LINK])?,
                Some(join_group(device, solicited_group(address))?),
            ),
        };
        Ok(NeighbourSocket {
            socket,
            device,
            _membership,
        })
    }

    pub fn send(&self, packet: &NeighbourPacket) -> io::Result<()> {
        self.socket
            .send_frame(self.device, packet.ethertype, packet.to, &packet.bytes)
    }

    /// The queued messages, each with its sender.
    pub fn receive(&self) -> impl Iterator<Item = (Mac, NeighbourMessage)> {
        let frames = std::iter::from_fn(|| self.socket.receive_frame()).take(MAX_PACKETS);
        frames.filter_map(|(packet, from)| Some((Mac(from), NeighbourMessage::parse(&packet)?)))
    }
}

/// Joins a multicast group with an unbound socket. Network cards and switches pass a group's packets only
/// to its members.
fn join_group(device: u32, group: Ipv6Addr) -> io::Result<UdpSocket> {
    let member = UdpSocket::from(socket(
        AddressFamily::Inet6,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?);
    member.join_multicast_v6(&group, device)?;
    Ok(member)
}
