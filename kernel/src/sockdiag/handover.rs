//! Closes a program's old listening sockets once it has opened new ones for the same addresses.
//!
//! A server that reloads with `SO_REUSEPORT` has two sockets for each address for a while, and the kernel gives
//! connections to both. Closing the old ones early lets their last connections finish before the old server stops.
//! All functions act on the calling thread's namespace.

use std::net::SocketAddr;

use model::{Proto, problem::Explain};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use nix::errno::Errno;

use super::{LISTEN, LOCAL_PORT_OFFSET, REMOTE_PORT_OFFSET, SOCK_DIAG_BY_FAMILY, SOCKID_LEN, parse_local};
use crate::netlink::{NetlinkError, Refusal, Request, Socket};

/// `SOCK_DESTROY` of linux/sock_diag.h.
const SOCK_DESTROY: u16 = 21;
/// Where `struct inet_diag_sockid` starts in `struct inet_diag_msg`, and the remote port in the former.
const SOCKID_OFFSET: usize = LOCAL_PORT_OFFSET;
const REMOTE_PORT_IN_SOCKID: usize = REMOTE_PORT_OFFSET - SOCKID_OFFSET;
/// The kernel finds the socket to close as it would for a packet, by a hash of the remote port, and then compares its
/// cookie. Each port picks the right one of two sockets with even odds.
const REMOTE_PORTS_TO_TRY: u16 = 64;

/// A listening socket could not be closed.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    #[error("cannot list or close sockets")]
    Netlink(#[from] NetlinkError),
    #[error("the kernel cannot close sockets")]
    Unsupported,
    #[error("the kernel does not close the socket on {at}: {}", refusal.errno)]
    Refused { at: SocketAddr, refusal: Refusal },
}

impl Explain for HandoverError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Netlink(e) => e.remedy(),
            Self::Unsupported => Some("use one with CONFIG_INET_DIAG_DESTROY".to_owned()),
            Self::Refused { .. } => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ListeningSocket {
    at: SocketAddr,
    family: u8,
    /// `struct inet_diag_sockid`. Its cookie tells the socket from others on the same address.
    id: [u8; SOCKID_LEN],
}

/// The TCP sockets that listened before a reload.
#[derive(Debug)]
pub struct OldListeners(Vec<ListeningSocket>);

impl OldListeners {
    /// Remembers the sockets that listen now.
    pub fn read() -> Result<OldListeners, HandoverError> {
        Ok(OldListeners(list()?))
    }

    /// Whether each socket that others can reach has a successor. Those on loopback addresses need none.
    pub fn are_succeeded(&self) -> Result<bool, HandoverError> {
        let current = list()?;
        let mut reachable = self.0.iter().filter(|old| !old.at.ip().is_loopback());
        Ok(reachable.all(|old| self.has_successor(old, &current)))
    }

    /// Closes each socket that has a successor. Its accepted connections go on.
    ///
    /// Those in its queue pass to the successor if `net.ipv4.tcp_migrate_req` is set, and are reset otherwise.
    pub fn close_succeeded(&self) -> Result<(), HandoverError> {
        let current = list()?;
        let mut netlink = Socket::open(NETLINK_SOCK_DIAG)?;
        for old in &self.0 {
            if current.contains(old) && self.has_successor(old, &current) {
                close(&mut netlink, old)?;
            }
        }
        Ok(())
    }

    fn has_successor(&self, old: &ListeningSocket, current: &[ListeningSocket]) -> bool {
        current.iter().any(|new| new.at == old.at && !self.0.contains(new))
    }
}

/// Builds a request with a `struct inet_diag_req_v2` for listening TCP sockets.
fn request(kind: u16, family: u8, id: &[u8; SOCKID_LEN]) -> Request {
    let mut body = vec![family, Proto::Tcp.number(), 0, 0];
    body.extend_from_slice(&LISTEN.to_ne_bytes());
    body.extend_from_slice(id);
    Request { kind, flags: 0, body }
}

fn list() -> Result<Vec<ListeningSocket>, NetlinkError> {
    let mut netlink = Socket::open(NETLINK_SOCK_DIAG)?;
    let mut sockets = Vec::new();
    for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
        for answer in netlink.dump(&request(SOCK_DIAG_BY_FAMILY, family, &[0; SOCKID_LEN]))? {
            let id = answer.body.get(SOCKID_OFFSET..).and_then(<[u8]>::first_chunk);
            if let Some((local, id)) = parse_local(Proto::Tcp, &answer.body).zip(id) {
                sockets.push(ListeningSocket {
                    at: local.at,
                    family,
                    id: *id,
                });
            }
        }
    }
    Ok(sockets)
}

/// Closes one socket. If the kernel never finds it, its owner has closed it meanwhile.
fn close(netlink: &mut Socket, socket: &ListeningSocket) -> Result<(), HandoverError> {
    let mut id = socket.id;
    for remote_port in 1..=REMOTE_PORTS_TO_TRY {
        id[REMOTE_PORT_IN_SOCKID..][..2].copy_from_slice(&remote_port.to_be_bytes());
        match netlink.execute(&[request(SOCK_DESTROY, socket.family, &id)])?.pop() {
            Some(Err(refusal)) if refusal.errno == Errno::ENOENT => {}
            Some(Err(refusal)) if refusal.errno == Errno::EOPNOTSUPP => return Err(HandoverError::Unsupported),
            Some(Err(refusal)) => return Err(HandoverError::Refused { at: socket.at, refusal }),
            Some(Ok(())) | None => break,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        net::{TcpListener, TcpStream},
        os::fd::AsRawFd,
    };

    use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, SockaddrIn6, sockopt::ReusePort};

    use super::*;
    use crate::{netns, testing::Folder};

    fn listen_with_reuse() -> TcpListener {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let fd = socket::socket(AddressFamily::Inet6, SockType::Stream, flags, None).unwrap();
        socket::setsockopt(&fd, ReusePort, &true).unwrap();
        socket::bind(fd.as_raw_fd(), &"[::]:8443".parse::<SockaddrIn6>().unwrap()).unwrap();
        socket::listen(&fd, Backlog::MAXCONN).unwrap();
        TcpListener::from(fd)
    }

    #[test]
    fn the_successor_gets_the_queue_and_all_later_connections() {
        let folder = Folder::new("handover");
        let namespace = netns::create(&folder.path().join("a")).unwrap();
        netns::run_in(&namespace, || {
            crate::sysctl::set("net/ipv4/tcp_migrate_req", "1").unwrap();
            let connect = |_| TcpStream::connect("127.0.0.1:8443").unwrap();
            let _old = listen_with_reuse();
            let _without_successor = TcpListener::bind("127.0.0.1:2021").unwrap();
            let _queued = Vec::from_iter((0..5).map(connect));

            let old_listeners = OldListeners::read().unwrap();
            assert!(!old_listeners.are_succeeded().unwrap());
            let new = listen_with_reuse();
            assert!(old_listeners.are_succeeded().unwrap());
            old_listeners.close_succeeded().unwrap();

            let _later = Vec::from_iter((0..20).map(connect));
            assert_eq!(new.incoming().map_while(Result::ok).count(), 25);
            TcpStream::connect("127.0.0.1:2021").unwrap();
        })
        .unwrap();
    }
}
