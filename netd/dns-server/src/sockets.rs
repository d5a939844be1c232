//! Opens the UDP and TCP sockets on which netd serves DNS in a network namespace.

use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket},
    sync::Arc,
};

use kernel::{
    bpf::names::bind_marked_socket,
    firewall::{
        NatBypass,
        dns_port::{self, LISTENER_PORT},
    },
    netns::Netns,
    shared_port,
};
use nix::sys::socket::{setsockopt, sockopt};

use super::port_diversion::Diversion;
use crate::address::DNS_PORT;

/// The UDP socket's receive buffer in bytes. The kernel doubles it and charges about 800 for a query, so it holds 2,500
/// of them. The default loses queries from a burst of 130 lookups for both families.
const RECEIVE_BUFFER: usize = 1 << 20;

/// The sockets of a namespace, opened inside it, usable anywhere.
pub(super) struct Sockets {
    pub(super) udp: UdpSocket,
    pub(super) tcp: TcpListener,
    /// In a Docker container, keeps Docker's resolver from capturing the queries.
    pub(super) bypass: Option<NatBypass>,
    /// The rules that redirect port 53, if the sockets are on another port.
    pub(super) diversion: Option<Diversion>,
}

impl Sockets {
    /// Opens both sockets in the calling thread's namespace.
    ///
    /// With `marked`, the UDP socket gets the mark by which the kernel's DNS program recognises netd. The
    /// program stops answering if it finds any other listener. Marked sockets also share their port with the stand-in.
    pub(super) fn open(address: SocketAddrV4, marked: bool) -> io::Result<Self> {
        let udp = if marked {
            bind_marked_socket(address)
        } else {
            UdpSocket::bind(address)
        }?;
        // In a user namespace, netd may not exceed `net.core.rmem_max`.
        setsockopt(&udp, sockopt::RcvBufForce, &RECEIVE_BUFFER)
            .or_else(|_| setsockopt(&udp, sockopt::RcvBuf, &RECEIVE_BUFFER))?;
        let tcp = if marked {
            shared_port::listen_tcp(address)
        } else {
            TcpListener::bind(address)
        }?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        Ok(Sockets {
            udp,
            tcp,
            bypass: None,
            diversion: None,
        })
    }

    /// Listens where netd does or did, and gets all queries until netd binds the address again. Writes no rule.
    pub(super) fn take_over(address: SocketAddrV4) -> io::Result<Self> {
        let sockets = Sockets::open(address, true)?;
        if address.port() == LISTENER_PORT {
            dns_port::receive_on(&sockets.udp)?;
            dns_port::receive_on(&sockets.tcp)?;
        }
        shared_port::prefer_newer_socket(&sockets.udp)?;
        shared_port::prefer_newer_socket(&sockets.tcp)?;
        Ok(sockets)
    }

    /// Listens on [`LISTENER_PORT`] and redirects port 53 there, which leaves port 53 free for the task. The
    /// calling thread must be inside `netns`.
    ///
    /// Falls back to port 53 if the kernel refuses the rules, or if the task holds [`LISTENER_PORT`].
    pub(super) fn open_diverted(netns: &Arc<Netns>, address: Ipv4Addr) -> io::Result<Self> {
        if let Ok(mut sockets) = Sockets::open(SocketAddrV4::new(address, LISTENER_PORT), true) {
            dns_port::receive_on(&sockets.udp)?;
            dns_port::receive_on(&sockets.tcp)?;
            sockets.diversion = Diversion::install(netns, address)?;
            if sockets.diversion.is_some() {
                return Ok(sockets);
            }
        }

        // Leftover rules of an earlier run would only cost time, and a kernel without nf_tables has none.
        // So a failure to remove them does not matter.
        let _ = dns_port::remove();
        Sockets::open(SocketAddrV4::new(address, DNS_PORT), true)
    }
}
