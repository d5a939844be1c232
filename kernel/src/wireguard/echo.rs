//! Pings through WireGuard. The peer's kernel answers, also while its netd is down.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, UdpSocket},
};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt};

const IP_HEADER_LEN: usize = 20;
/// Offset of the packet's length in the IP header.
const TOTAL_LENGTH: usize = 2;
/// Type, code and checksum of an echo request whose other bytes are 0 (RFC 792).
const ECHO_REQUEST: [u8; 4] = [8, 0, 0xf7, 0xff];
const ICMP_ECHOREPLY: u8 = 0;
/// Holds a probe of full size from each of some thousand peers.
const SOCKET_BUFFER_SIZE: usize = 8 << 20;
/// Packets that one read takes, so that a flood cannot hold the reader.
const MAX_PACKETS_PER_READ: usize = 16_384;

/// The answer to an echo request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EchoReply {
    pub from: Ipv4Addr,
    /// The same as the request's, including the IP header.
    pub size: u32,
}

/// A non-blocking raw ICMP socket. It is wrapped in `UdpSocket` only for the sake of `send_to` and
/// `recv_from`.
pub struct EchoSocket(UdpSocket);

impl EchoSocket {
    pub(super) fn open() -> io::Result<EchoSocket> {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let fd = socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp)?;
        // Smaller buffers only cost repeated probes.
        let _ = setsockopt(&fd, sockopt::RcvBufForce, &SOCKET_BUFFER_SIZE);
        let _ = setsockopt(&fd, sockopt::SndBufForce, &SOCKET_BUFFER_SIZE);
        Ok(EchoSocket(fd.into()))
    }

    /// Sends an echo request of `size` bytes, including the IP header. A failure shows as a missing reply.
    pub fn send(&self, to: Ipv4Addr, size: u32) {
        let mut request = ECHO_REQUEST.to_vec();
        request.resize((size as usize).saturating_sub(IP_HEADER_LEN), 0);
        let _ = self.0.send_to(&request, (to, 0));
    }

    /// The replies since the last call.
    pub fn replies(&self) -> Vec<EchoReply> {
        let mut replies = Vec::new();
        let mut head = [0; IP_HEADER_LEN + 1];
        for _ in 0..MAX_PACKETS_PER_READ {
            let Ok((_, from)) = self.0.recv_from(&mut head) else {
                break;
            };
            let icmp_type = head[IP_HEADER_LEN];
            if icmp_type == ICMP_ECHOREPLY
                && let IpAddr::V4(from) = from.ip()
            {
                let size = u16::from_be_bytes([head[TOTAL_LENGTH], head[TOTAL_LENGTH + 1]]).into();
                replies.push(EchoReply { from, size });
            }
        }
        replies
    }
}
