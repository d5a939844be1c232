//! Looks for packets of the plain tunnel on the lab's switch.

use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::{Context, Result};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket, sockopt};

const VXLAN_PORT: u16 = 4789;
/// Room for the packets of a round. The socket is read only when the round ends.
const BUFFER_BYTES: usize = 16 << 20;

pub(crate) struct WireWatch(OwnedFd);

impl WireWatch {
    pub(crate) fn start() -> Result<WireWatch> {
        let flags = SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Packet, SockType::Datagram, flags, SockProtocol::EthAll)
            .context("opening a packet socket")?;
        setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES)?;
        Ok(WireWatch(socket))
    }

    pub(crate) fn count_tunnel_packets(self) -> u64 {
        let mut count = 0;
        let mut header = [0; 24];
        while let Ok(length) = recv(self.0.as_raw_fd(), &mut header, MsgFlags::empty()) {
            // The nodes' tunnel runs over IPv4, without options.
            let is_udp = length == header.len() && header[0] == 0x45 && header[9] == 17;
            count += u64::from(is_udp && header[22..] == VXLAN_PORT.to_be_bytes());
        }
        count
    }
}
