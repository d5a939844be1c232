//! Opens the sockets on which a namespace is served.

use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket},
    sync::Arc,
};

use kernel::{
    bpf::names::bind_as_keeper,
    firewall::{
        NatBypass,
        dns_port::{self, LISTENER_PORT},
    },
    netns::Netns,
};

use super::port_diversion::Diversion;

/// The sockets of a namespace, opened inside it, usable anywhere.
pub(super) struct Sockets {
    pub(super) udp: UdpSocket,
    pub(super) tcp: TcpListener,
    pub(super) bypass: Option<NatBypass>,
    pub(super) diversion: Option<Diversion>,
}

impl Sockets {
    /// Opens both in the calling thread's namespace. `as_keeper` lets the kernel's program answer beside them.
    pub(super) fn open(at: SocketAddrV4, as_keeper: bool) -> io::Result<Self> {
        let udp = if as_keeper {
            bind_as_keeper(at)
        } else {
            UdpSocket::bind(at)
        }?;
        let tcp = TcpListener::bind(at)?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        Ok(Sockets {
            udp,
            tcp,
            bypass: None,
            diversion: None,
        })
    }

    /// Call it inside `netns`. Takes port 53 itself if the kernel lacks the rules, or the task holds the other port.
    pub(super) fn open_diverted(netns: &Arc<Netns>, address: Ipv4Addr) -> io::Result<Self> {
        if let Ok(mut sockets) = Sockets::open(SocketAddrV4::new(address, LISTENER_PORT), true) {
            dns_port::receive_on(&sockets.udp)?;
            dns_port::receive_on(&sockets.tcp)?;
            sockets.diversion = Diversion::install(netns, address)?;
            if sockets.diversion.is_some() {
                return Ok(sockets);
            }
        }
        // Rules of an earlier run would only cost time, and a kernel without nf_tables has none.
        let _ = dns_port::remove();
        Sockets::open(SocketAddrV4::new(address, 53), true)
    }
}
