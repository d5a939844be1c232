//! Pings through WireGuard. The peer's kernel answers, also while its netd is down.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, UdpSocket},
};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt};

const IP_HEADER: usize = 20;
/// Type, code and checksum of an echo request whose other bytes are 0 (RFC 792).
const REQUEST: [u8; 4] = [8, 0, 0xf7, 0xff];
const REPLY: u8 = 0;
/// Holds a probe of full size from each of some thousand peers.
const BUFFER: usize = 8 << 20;
/// Packets that one read takes, so that a flood cannot hold the reader.
const BURST: usize = 16_384;

/// A raw socket. The standard library's type only lends it `sendto` and `recvfrom`.
pub struct EchoSocket(UdpSocket);

impl EchoSocket {
    pub(super) fn open() -> io::Result<EchoSocket> {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let fd = socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp)?;
        // Smaller buffers only cost repeated probes.
        let _ = setsockopt(&fd, sockopt::RcvBufForce, &BUFFER);
        let _ = setsockopt(&fd, sockopt::SndBufForce, &BUFFER);
        Ok(EchoSocket(fd.into()))
    }

    /// `size` includes the IP header. A failure shows as a missing reply.
    pub fn send(&self, to: Ipv4Addr, size: u32) {
        let mut request = REQUEST.to_vec();
        request.resize((size as usize).saturating_sub(IP_HEADER), 0);
        let _ = self.0.send_to(&request, (to, 0));
    }

    /// The senders of the replies since the last call.
    pub fn replies(&self) -> Vec<Ipv4Addr> {
        let mut out = Vec::new();
        let mut head = [0; IP_HEADER + 1];
        for _ in 0..BURST {
            let Ok((_, from)) = self.0.recv_from(&mut head) else {
                break;
            };
            if let (IpAddr::V4(from), REPLY) = (from.ip(), head[IP_HEADER]) {
                out.push(from);
            }
        }
        out
    }
}
