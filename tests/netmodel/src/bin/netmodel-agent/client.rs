//! The agent's probes. Each has a socket of its own, and none blocks the others.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use netmodel::protocol::{Ending, ProbeId, Report};
use netmodel::spec::machines::GROUP_PORT;
use netmodel::spec::{Family, Protocol};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, SockaddrStorage, bind, connect, recv, send, setsockopt, socket,
    sockopt,
};

use crate::{dns, interfaces, payload};

/// The resolver that netd gives to tasks.
const TASK_RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);

#[derive(Default)]
pub(crate) struct Client {
    pending: Vec<Pending>,
    /// Answered sockets that wait for [`Client::repeat`], by the probe that has opened them.
    kept: BTreeMap<ProbeId, OwnedFd>,
}

struct Pending {
    id: ProbeId,
    socket: OwnedFd,
    stage: Stage,
    /// The key in [`Client::kept`] that the socket gets after its answer.
    flow: Option<ProbeId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Connecting,
    AwaitingReply,
    AwaitingRecords,
}

// The methods that start a probe return a report if it fails at once.
impl Client {
    pub(crate) fn connect(
        &mut self,
        id: ProbeId,
        from: Option<SocketAddr>,
        to: SocketAddr,
        protocol: Protocol,
        keep: bool,
    ) -> Option<Report> {
        let socket = open_socket(from, to, protocol);
        match protocol {
            Protocol::Tcp => self.start(id, socket, Stage::Connecting, keep.then_some(id)),
            Protocol::Udp => self.send_request(id, socket, keep.then_some(id)),
        }
    }

    pub(crate) fn repeat(&mut self, id: ProbeId, flow: ProbeId) -> Option<Report> {
        let socket = self.kept.remove(&flow).ok_or(Errno::ENOTCONN);
        self.send_request(id, socket, Some(flow))
    }

    fn send_request(&mut self, id: ProbeId, socket: nix::Result<OwnedFd>, flow: Option<ProbeId>) -> Option<Report> {
        let socket = socket.and_then(|socket| {
            send(socket.as_raw_fd(), &payload::encode(id), MsgFlags::MSG_NOSIGNAL)?;
            Ok(socket)
        });
        self.start(id, socket, Stage::AwaitingReply, flow)
    }

    pub(crate) fn look_up(&mut self, id: ProbeId, name: &str, family: Family) -> Option<Report> {
        let socket = open_socket(None, TASK_RESOLVER, Protocol::Udp).and_then(|socket| {
            let query = dns::query(id as u16, name, family);
            send(socket.as_raw_fd(), &query, MsgFlags::empty())?;
            Ok(socket)
        });
        self.start(id, socket, Stage::AwaitingRecords, None)
    }

    fn start(
        &mut self,
        id: ProbeId,
        socket: nix::Result<OwnedFd>,
        stage: Stage,
        flow: Option<ProbeId>,
    ) -> Option<Report> {
        match socket {
            Ok(socket) => {
                self.pending.push(Pending {
                    id,
                    socket,
                    stage,
                    flow,
                });
                None
            }
            Err(error) => Some(Report::Ended {
                id,
                ending: Ending::Failed(error.desc().to_owned()),
            }),
        }
    }

    pub(crate) fn close(&mut self, flow: ProbeId) {
        self.kept.remove(&flow);
    }

    /// Closes the sockets of all probes that still wait, except those of open flows.
    pub(crate) fn give_up(&mut self) {
        for probe in self.pending.drain(..) {
            // A flow has the id of its first probe, and is open once that was answered.
            if let Some(flow) = probe.flow.filter(|flow| *flow != probe.id) {
                self.kept.insert(flow, probe.socket);
            }
        }
    }

    pub(crate) fn sockets(&self) -> impl Iterator<Item = PollFd<'_>> {
        self.pending.iter().map(|probe| {
            let awaited = match probe.stage {
                Stage::Connecting => PollFlags::POLLOUT,
                Stage::AwaitingReply | Stage::AwaitingRecords => PollFlags::POLLIN,
            };
            PollFd::new(probe.socket.as_fd(), awaited)
        })
    }

    /// `ready` has an entry for each of [`Client::sockets`].
    pub(crate) fn advance(&mut self, ready: &[bool], reports: &mut Vec<Report>) {
        for (mut probe, is_ready) in std::mem::take(&mut self.pending).into_iter().zip(ready) {
            let progress = if *is_ready { probe.advance() } else { Ok(None) };
            let ending = match progress {
                Ok(Some(ending)) => ending,
                Ok(None) | Err(Errno::EAGAIN) => {
                    self.pending.push(probe);
                    continue;
                }
                Err(error) => Ending::Failed(error.desc().to_owned()),
            };

            if let (Ending::Answered, Some(flow)) = (&ending, probe.flow) {
                self.kept.insert(flow, probe.socket);
            }
            reports.push(Report::Ended { id: probe.id, ending });
        }
    }
}

impl Pending {
    /// Takes the next step, once the socket is ready for it. Returns the ending after the last one.
    fn advance(&mut self) -> nix::Result<Option<Ending>> {
        let socket = self.socket.as_raw_fd();
        if self.stage == Stage::Connecting {
            // This fails with the error of the connection, if it has one.
            send(socket, &payload::encode(self.id), MsgFlags::MSG_NOSIGNAL)?;
            self.stage = Stage::AwaitingReply;
            return Ok(None);
        }

        let mut buffer = [0; 1500];
        let length = recv(socket, &mut buffer, MsgFlags::empty())?;
        let reply = &buffer[..length];
        let ending = if self.stage == Stage::AwaitingRecords {
            dns::ending(reply)
        } else if payload::decode(reply)
            .zip(self.flow)
            .is_some_and(|(id, flow)| flow < id && id < self.id)
        {
            // This is the late reply to an earlier request of this flow.
            return Ok(None);
        } else {
            (payload::decode(reply) == Some(self.id)).then_some(Ending::Answered)
        };
        Ok(Some(
            ending.unwrap_or_else(|| Ending::Failed(format!("the reply was {reply:?}"))),
        ))
    }
}

/// A UDP socket is connected too, so that it takes replies only from the address that it has asked.
fn open_socket(from: Option<SocketAddr>, to: SocketAddr, protocol: Protocol) -> nix::Result<OwnedFd> {
    let family = if to.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let kind = match protocol {
        Protocol::Tcp => SockType::Stream,
        Protocol::Udp => SockType::Datagram,
    };
    let socket = socket(family, kind, SockFlag::SOCK_NONBLOCK, None)?;

    if let Some(from) = from {
        // This lets a task send from an address that it does not have.
        setsockopt(&socket, sockopt::IpTransparent, &!from.ip().is_unspecified())?;
        // Closing with a reset frees the port at once, so that the probe can be repeated.
        let reset = nix::libc::linger {
            l_onoff: 1,
            l_linger: 0,
        };
        setsockopt(&socket, sockopt::Linger, &reset)?;
        bind(socket.as_raw_fd(), &SockaddrStorage::from(from))?;
    }
    match connect(socket.as_raw_fd(), &SockaddrStorage::from(to)) {
        Ok(()) | Err(Errno::EINPROGRESS) => Ok(socket),
        Err(error) => Err(error),
    }
}

/// Sends one datagram to a multicast or broadcast address, by the interface that has the address `from`.
pub(crate) fn send_to_group(id: ProbeId, from: IpAddr, to: IpAddr) -> Report {
    let ending = match try_send_to_group(id, from, to) {
        Ok(()) => Ending::Sent,
        Err(error) => Ending::Failed(error.to_string()),
    };
    Report::Ended { id, ending }
}

fn try_send_to_group(id: ProbeId, from: IpAddr, to: IpAddr) -> io::Result<()> {
    let own = interfaces::list()?.into_iter().find(|own| own.address == from);
    let own = own.ok_or(io::ErrorKind::AddrNotAvailable)?;

    // For IPv4, the source address chooses the interface. For IPv6, the scope does.
    let socket = UdpSocket::bind((from, 0))?;
    socket.set_broadcast(true)?;
    match to {
        IpAddr::V4(group) => socket.connect((group, GROUP_PORT))?,
        IpAddr::V6(group) => socket.connect(SocketAddrV6::new(group, GROUP_PORT, 0, own.interface))?,
    }
    socket.send(&payload::encode(id)).map(drop)
}
