//! Raw and packet sockets with a simple kernel filter.
//!
//! Each constructor takes `offset` and `bytes`, and its socket receives only the packets that have these
//! bytes at that offset.

use std::{
    io,
    net::IpAddr,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
};

use libc::c_int;
use nix::{
    errno::Errno,
    sys::socket::{LinkAddr, MsgFlags, SockaddrStorage, recv, recvfrom},
};

use crate::socket_option;

/// The kernel cuts received packets to this length, in bytes.
pub(super) const SNAP_LEN: usize = 128;
/// The most that the kernel queues on a socket, in bytes.
const RECEIVE_BUFFER_SIZE: c_int = 4 << 20;

/// A non-blocking socket.
pub(super) struct RawSocket(OwnedFd);

impl RawSocket {
    /// Receives copies of UDP datagrams that have passed the input chains. Only IPv4 includes the IP header.
    pub(super) fn udp(family: c_int, offset: usize, bytes: &[u8]) -> io::Result<RawSocket> {
        RawSocket::open(family, libc::SOCK_RAW, libc::IPPROTO_UDP)?.with_filter(offset, bytes)
    }

    /// Receives packets from their network header on, before any filter of the host. Device 0 means all.
    pub(super) fn packet(device: u32, offset: usize, bytes: &[u8]) -> io::Result<RawSocket> {
        RawSocket::of_ethertype(device, libc::ETH_P_ALL, offset, bytes)
    }

    /// Like `packet`, but only for incoming packets of one protocol, so that other traffic is not slowed down.
    pub(super) fn of_ethertype(device: u32, ethertype: c_int, offset: usize, bytes: &[u8]) -> io::Result<RawSocket> {
        let socket = RawSocket::open(libc::AF_PACKET, libc::SOCK_DGRAM, 0)?.with_filter(offset, bytes)?;
        let address = link_address(device, ethertype, [0; 6]);
        // SAFETY: `address` is readable for its size.
        Errno::result(unsafe {
            libc::bind(
                socket.0.as_raw_fd(),
                (&raw const address).cast(),
                size_of_val(&address) as u32,
            )
        })?;
        Ok(socket)
    }

    fn open(family: c_int, kind: c_int, protocol: c_int) -> io::Result<RawSocket> {
        let kind = kind | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        // SAFETY: the call takes no pointer.
        let fd = Errno::result(unsafe { libc::socket(family, kind, protocol) })?;
        // SAFETY: the descriptor is new, and has no other owner.
        let socket = unsafe { OwnedFd::from_raw_fd(fd) };
        // A user namespace may not raise it, and keeps the default.
        let _ = socket_option::set(
            socket.as_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVBUFFORCE,
            &RECEIVE_BUFFER_SIZE,
        );
        Ok(RawSocket(socket))
    }

    fn with_filter(self, offset: usize, bytes: &[u8]) -> io::Result<RawSocket> {
        let instruction = |code: u32, jt, k| libc::sock_filter {
            code: code as u16,
            jt,
            jf: 0,
            k,
        };

        // For each byte: load it, and skip the following `return 0` if it is equal.
        let mut program = Vec::new();
        for (position, byte) in (offset as u32..).zip(bytes) {
            program.extend([
                instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, position),
                instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, u32::from(*byte)),
                instruction(libc::BPF_RET, 0, 0),
            ]);
        }
        program.push(instruction(libc::BPF_RET, 0, SNAP_LEN as u32));

        let program = libc::sock_fprog {
            len: program.len() as u16,
            filter: program.as_mut_ptr(),
        };
        socket_option::set(self.0.as_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
        Ok(self)
    }

    /// The next queued packet, padded with zeros.
    pub(super) fn receive(&self) -> Option<[u8; SNAP_LEN]> {
        let mut packet = [0; SNAP_LEN];
        recv(self.0.as_raw_fd(), &mut packet, MsgFlags::empty()).ok()?;
        Some(packet)
    }

    /// Like `receive` on a raw socket, with the sender's address.
    pub(super) fn receive_from(&self) -> Option<([u8; SNAP_LEN], IpAddr)> {
        let mut packet = [0; SNAP_LEN];
        let (_, from) = recvfrom::<SockaddrStorage>(self.0.as_raw_fd(), &mut packet).ok()?;
        let from = from?;
        let sender = match from.as_sockaddr_in() {
            Some(v4) => v4.ip().into(),
            None => from.as_sockaddr_in6()?.ip().into(),
        };
        Some((packet, sender))
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Like `receive` on a packet socket, with the sender's MAC.
    pub(super) fn receive_frame(&self) -> Option<([u8; SNAP_LEN], [u8; 6])> {
        let mut packet = [0; SNAP_LEN];
        let (_, from) = recvfrom::<LinkAddr>(self.0.as_raw_fd(), &mut packet).ok()?;
        Some((packet, from?.addr()?))
    }

    /// Sends `packet` to the MAC `to`. The kernel adds the Ethernet header.
    pub(super) fn send_frame(&self, device: u32, ethertype: c_int, to: [u8; 6], packet: &[u8]) -> io::Result<()> {
        let fd = self.0.as_raw_fd();
        let to = link_address(device, ethertype, to);
        let address = (&raw const to).cast();
        let length = size_of_val(&to) as u32;
        // SAFETY: `packet` and `to` are readable for their sizes.
        Errno::result(unsafe { libc::sendto(fd, packet.as_ptr().cast(), packet.len(), 0, address, length) })?;
        Ok(())
    }
}

fn link_address(device: u32, ethertype: c_int, mac: [u8; 6]) -> libc::sockaddr_ll {
    let mut sll_addr = [0; 8];
    sll_addr[..6].copy_from_slice(&mac);
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (ethertype as u16).to_be(),
        sll_ifindex: device.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr,
    }
}
