//! The agent's listeners. They return each request, and report it.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};

use anyhow::{Context, Result};
use netmodel::protocol::Report;
use netmodel::spec::Listener;
use netmodel::spec::machines::{GROUP_PORT, GROUPS, RESOLVER};
use nix::poll::{PollFd, PollFlags};
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, SockaddrIn6, bind, recvmsg,
    sendmsg, setsockopt, socket, sockopt,
};

use crate::{dns, interfaces, payload};

/// Room for the datagrams of a round, while the agent waits for a CPU.
const BUFFER_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(crate) struct Server {
    sockets: Vec<Socket>,
}

enum Socket {
    Listener(TcpListener, u16),
    Connection(TcpStream, u16, SocketAddr),
    /// Leaves the source of a reply to the kernel, as most UDP servers do.
    Datagrams(UdpSocket, u16),
    /// Replies from the address that was asked, as a server on a host with several addresses must.
    DatagramsWithPacketInfo(UdpSocket, u16),
    /// Never replies.
    Group(UdpSocket),
    Resolver(UdpSocket),
}

impl Server {
    pub(crate) fn of_task(listeners: &[Listener]) -> Result<Server> {
        let mut server = Server::default();
        server.open_listeners_of_task(listeners)?;
        Ok(server)
    }

    pub(crate) fn open_listeners_of_task(&mut self, listeners: &[Listener]) -> Result<()> {
        for listener in listeners {
            let datagrams = self.listen(*listener)?;
            self.sockets.push(Socket::Datagrams(datagrams, listener.port));
        }

        let has_ipv6 = listeners.iter().any(|listener| listener.ipv6);
        self.join_groups(has_ipv6).context("joining the multicast groups")
    }

    pub(crate) fn close_listeners(&mut self) {
        self.sockets.retain(|socket| matches!(socket, Socket::Connection(..)));
    }

    /// All listeners of a machine are on `[::]`.
    pub(crate) fn of_machine(listeners: &[Listener]) -> Result<Server> {
        let mut server = Server::default();
        for listener in listeners {
            let datagrams = server.listen(*listener)?;
            setsockopt(&datagrams, sockopt::Ipv6RecvPacketInfo, &true)?;
            server
                .sockets
                .push(Socket::DatagramsWithPacketInfo(datagrams, listener.port));
        }

        // No packet of a task may arrive here.
        server.join_groups(true).context("joining the multicast groups")?;
        Ok(server)
    }

    pub(crate) fn add_resolver(&mut self) -> Result<()> {
        let socket = prepare(UdpSocket::bind((RESOLVER, 53)).context("binding the resolver's port")?)?;
        self.sockets.push(Socket::Resolver(socket));
        Ok(())
    }

    /// Adds the listener for TCP, and returns the socket for UDP.
    fn listen(&mut self, listener: Listener) -> Result<UdpSocket> {
        let any: IpAddr = if listener.ipv6 {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        let address = SocketAddr::new(any, listener.port);

        let streams = TcpListener::bind(address).with_context(|| format!("listening on {address}/tcp"))?;
        streams.set_nonblocking(true)?;
        self.sockets.push(Socket::Listener(streams, listener.port));
        prepare(UdpSocket::bind(address).with_context(|| format!("listening on {address}/udp"))?)
    }

    fn join_groups(&mut self, with_ipv6: bool) -> Result<()> {
        let v4 = prepare(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, GROUP_PORT))?)?;
        let v6 = with_ipv6.then(bind_group_port_for_ipv6).transpose()?;

        let mut joined = Vec::new();
        for own in interfaces::list()? {
            // A host has several addresses on one interface.
            if joined.contains(&(own.interface, own.address.is_ipv6())) {
                continue;
            }
            joined.push((own.interface, own.address.is_ipv6()));

            for group in GROUPS.iter() {
                match (group, own.address, &v6) {
                    (IpAddr::V4(group), IpAddr::V4(address), _) => v4.join_multicast_v4(&group, &address)?,
                    (IpAddr::V6(group), IpAddr::V6(_), Some(v6)) => v6.join_multicast_v6(&group, own.interface)?,
                    _ => {}
                }
            }
        }
        self.sockets.extend([v4].into_iter().chain(v6).map(Socket::Group));
        Ok(())
    }

    pub(crate) fn sockets(&self) -> impl Iterator<Item = PollFd<'_>> {
        self.sockets.iter().map(|socket| {
            let descriptor = match socket {
                Socket::Listener(listener, _) => listener.as_fd(),
                Socket::Connection(stream, ..) => stream.as_fd(),
                Socket::Datagrams(socket, _)
                | Socket::DatagramsWithPacketInfo(socket, _)
                | Socket::Group(socket)
                | Socket::Resolver(socket) => socket.as_fd(),
            };
            PollFd::new(descriptor, PollFlags::POLLIN)
        })
    }

    /// `ready` has an entry for each of [`Server::sockets`].
    pub(crate) fn serve(&mut self, ready: &[bool], reports: &mut Vec<Report>) {
        let mut accepted = Vec::new();
        let mut ready = ready.iter();
        self.sockets.retain_mut(|socket| {
            if ready.next() != Some(&true) {
                return true;
            }
            loop {
                match socket.serve_one(&mut accepted, reports) {
                    Ok(()) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
                    Err(_) => return !matches!(socket, Socket::Connection(..)),
                }
            }
        });
        self.sockets.extend(accepted);
    }
}

impl Socket {
    /// Handles one connection or request.
    fn serve_one(&mut self, accepted: &mut Vec<Socket>, reports: &mut Vec<Report>) -> io::Result<()> {
        let mut buffer = [0; 512];
        let mut report = |request: &[u8], port, client: SocketAddr| {
            let source = client.ip().to_canonical();
            reports.extend(payload::decode(request).map(|id| Report::Heard { id, port, source }));
        };

        match self {
            Socket::Listener(listener, port) => {
                let (stream, client) = listener.accept()?;
                stream.set_nonblocking(true)?;
                accepted.push(Socket::Connection(stream, *port, client));
            }
            Socket::Connection(stream, port, client) => {
                let length = stream.read(&mut buffer)?;
                if length == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                report(&buffer[..length], *port, *client);
                stream.write_all(&buffer[..length])?;
            }
            Socket::Datagrams(socket, port) => {
                let (length, client) = socket.recv_from(&mut buffer)?;
                report(&buffer[..length], *port, client);
                socket.send_to(&buffer[..length], client)?;
            }
            Socket::DatagramsWithPacketInfo(socket, port) => {
                let (length, client) = return_from_asked_address(socket, &mut buffer)?;
                report(&buffer[..length], *port, client);
            }
            Socket::Group(socket) => {
                let (length, sender) = socket.recv_from(&mut buffer)?;
                report(&buffer[..length], GROUP_PORT, sender);
            }
            Socket::Resolver(socket) => {
                let (length, client) = socket.recv_from(&mut buffer)?;
                if let Some(response) = dns::respond(&buffer[..length]) {
                    socket.send_to(&response, client)?;
                }
            }
        }
        Ok(())
    }
}

fn prepare(socket: UdpSocket) -> Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES)?;
    Ok(socket)
}

fn bind_group_port_for_ipv6() -> Result<UdpSocket> {
    let socket = socket(AddressFamily::Inet6, SockType::Datagram, SockFlag::empty(), None)?;
    setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
    let address = SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, GROUP_PORT, 0, 0);
    bind(socket.as_raw_fd(), &SockaddrIn6::from(address))?;
    prepare(socket.into())
}

/// Receives a datagram into `buffer`, and sends it back. Returns its length and its sender.
fn return_from_asked_address(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    let mut control = nix::cmsg_space!(nix::libc::in6_pktinfo);
    let mut parts = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrIn6>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())?;
    let (Some(client), Some(ControlMessageOwned::Ipv6PacketInfo(mut asked))) =
        (message.address, message.cmsgs()?.next())
    else {
        return Err(io::Error::other("a datagram came without its addresses"));
    };
    let length = message.bytes;

    // The routes choose the device.
    asked.ipi6_ifindex = 0;
    // A reply that cannot leave shows at the client.
    let _ = sendmsg(
        socket.as_raw_fd(),
        &[IoSlice::new(&buffer[..length])],
        &[ControlMessage::Ipv6PacketInfo(&asked)],
        MsgFlags::empty(),
        Some(&client),
    );
    Ok((length, SocketAddrV6::from(client).into()))
}
