//! Lists the ports in use and the processes that hold them (`NETLINK_SOCK_DIAG`, linux/inet_diag.h).
//!
//! netd uses this to find conflicts with published ports, to learn which ports a task listens on, and to
//! wait until a draining task has no connections left.

pub mod handover;
pub mod local_server;
mod proc_net;
mod sctp;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, Ordering},
};

use model::{Proto, problem::Explain};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use nix::errno::Errno;

use crate::netlink::{NetlinkError, Request, Socket};

/// `SOCK_DIAG_BY_FAMILY` of linux/sock_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;

// Bits of `idiag_states`, one for each `TCP_*` state of include/net/tcp_states.h.
/// For UDP, a connected socket.
const ESTABLISHED: u32 = 1 << 1;
const SYN_SENT: u32 = 1 << 2;
const SYN_RECV: u32 = 1 << 3;
const FIN_WAIT1: u32 = 1 << 4;
const FIN_WAIT2: u32 = 1 << 5;
/// `TCP_CLOSE`: a UDP socket that is bound and not connected.
const UNCONNECTED: u32 = 1 << 7;
const CLOSE_WAIT: u32 = 1 << 8;
const LAST_ACK: u32 = 1 << 9;
const LISTEN: u32 = 1 << 10;
const CLOSING: u32 = 1 << 11;

/// TCP states in which a connection uses its port. Sockets that only wait to expire do not count.
const ACTIVE: u32 = ESTABLISHED | SYN_SENT | SYN_RECV | CLOSE_WAIT;
/// TCP states in which ending the process would cut a connection. In the others, the peer has received all
/// data.
const UNFINISHED: u32 = ESTABLISHED | SYN_RECV | FIN_WAIT1 | CLOSE_WAIT | LAST_ACK | CLOSING;

/// Size of `struct inet_diag_sockid`.
const SOCKID_LEN: usize = 48;
/// Size of `struct inet_diag_msg`. The offsets of its fields follow.
const MESSAGE_LEN: usize = 72;
const LOCAL_PORT_OFFSET: usize = 4;
const REMOTE_PORT_OFFSET: usize = 6;
const LOCAL_ADDRESS_OFFSET: usize = 8;
const REMOTE_ADDRESS_OFFSET: usize = 24;
const INODE_OFFSET: usize = 68;

/// The sockets could not be listed.
#[derive(Debug, thiserror::Error)]
pub enum SockDiagError {
    /// The kernel lacks sock_diag for a protocol, and its table in /proc cannot be read.
    #[error("cannot list sockets in /proc/net")]
    Proc(#[from] std::io::Error),
    /// The exchange failed.
    #[error("cannot list sockets")]
    Netlink(#[from] NetlinkError),
}

impl Explain for SockDiagError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Proc(_) => Some("mount /proc".to_owned()),
            Self::Netlink(e) => e.remedy(),
        }
    }
}

/// The local end of a socket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalSocket {
    pub proto: Proto,
    /// The local address. An unspecified IPv6 address usually accepts IPv4 too.
    pub at: SocketAddr,
    /// The socket's inode; 0 for a pending connection request.
    pub inode: u32,
}

/// Everything that listens (TCP, SCTP) or is bound without being connected (UDP) in the calling thread's namespace.
pub fn list_listeners() -> Result<BTreeSet<LocalSocket>, SockDiagError> {
    let mut sockets = local_sockets(LISTEN, UNCONNECTED)?;
    sockets.extend(sctp::listeners());
    Ok(sockets)
}

/// Everything that uses a port.
fn port_users() -> Result<BTreeSet<LocalSocket>, SockDiagError> {
    let mut sockets = local_sockets(LISTEN | ACTIVE, UNCONNECTED | ESTABLISHED)?;
    sockets.extend(sctp::listeners());
    sockets.extend(
        sctp::associations()
            .iter()
            .map(|association| association.to_local_socket()),
    );
    Ok(sockets)
}

fn local_sockets(tcp_states: u32, udp_states: u32) -> Result<BTreeSet<LocalSocket>, SockDiagError> {
    let both = [list(Proto::Tcp, tcp_states)?, list(Proto::Udp, udp_states)?];
    Ok(both.into_iter().flatten().map(|(local, _)| local).collect())
}

/// The TCP or UDP sockets in `states`, each with its remote address.
fn list(proto: Proto, states: u32) -> Result<Vec<(LocalSocket, SocketAddr)>, SockDiagError> {
    // Remembered, because the kernel runs modprobe for each request that it cannot serve.
    static LACKS_TCP_DIAG: AtomicBool = AtomicBool::new(false);
    static LACKS_UDP_DIAG: AtomicBool = AtomicBool::new(false);
    let lacks_diag = if proto == Proto::Tcp {
        &LACKS_TCP_DIAG
    } else {
        &LACKS_UDP_DIAG
    };

    if !lacks_diag.load(Ordering::Relaxed) {
        match dump(proto, states) {
            Err(e) if e.is(Errno::ENOENT) || e.is(Errno::EINVAL) => lacks_diag.store(true, Ordering::Relaxed),
            other => return Ok(other?),
        }
    }

    let mut sockets = Vec::new();
    for row in proc_net::list(proto, states)? {
        let local = LocalSocket {
            proto,
            at: row.local,
            inode: row.inode,
        };
        sockets.push((local, row.remote));
    }
    Ok(sockets)
}

fn dump(proto: Proto, states: u32) -> Result<Vec<(LocalSocket, SocketAddr)>, NetlinkError> {
    let mut socket = Socket::open(NETLINK_SOCK_DIAG)?;
    let mut found = Vec::new();
    for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
        // Each dump walks the sockets of all namespaces, so one that would find nothing is skipped. The kernel's count
        // lacks some closing connections, and so proves that only for listeners.
        let only_listeners = states & !(LISTEN | UNCONNECTED) == 0;
        if family == libc::AF_INET6 as u8 && only_listeners && proc_net::count_ipv6(proto) == Some(0) {
            continue;
        }

        // struct inet_diag_req_v2: family, protocol, extensions, padding, states, and an id of zeros.
        let mut body = vec![family, proto.number(), 0, 0];
        body.extend_from_slice(&states.to_ne_bytes());
        body.resize(body.len() + SOCKID_LEN, 0);
        let answers = socket.dump(&Request {
            kind: SOCK_DIAG_BY_FAMILY,
            flags: 0,
            body,
        })?;
        found.extend(
            answers
                .iter()
                .filter_map(|answer| parse_local(proto, &answer.body).zip(parse_remote(&answer.body))),
        );
    }
    Ok(found)
}

/// Tells one of the [`connections`] from the others, for as long as it is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionId {
    /// The local and the remote address.
    Tcp(SocketAddr, SocketAddr),
    /// The local and the remote port, and the socket's inode.
    Sctp(u16, u16, u32),
}

/// Lists unfinished TCP and SCTP connections on the local `ports` in the calling thread's namespace. Excludes those
/// with both ends inside it.
pub fn connections(ports: &BTreeSet<(Proto, u16)>) -> Result<BTreeSet<ConnectionId>, SockDiagError> {
    let ends = Vec::from_iter(
        list(Proto::Tcp, UNFINISHED)?
            .into_iter()
            .map(|(local, remote)| (local.at, remote)),
    );

    // A connection within the namespace lists both ends, possibly with IPv4-mapped addresses.
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let local: BTreeSet<SocketAddr> = ends.iter().map(|(local, _)| canonical(*local)).collect();
    let from_outside = ends
        .iter()
        .filter(|(at, remote)| ports.contains(&(Proto::Tcp, at.port())) && !local.contains(&canonical(*remote)));
    let tcp = from_outside.map(|(local, remote)| ConnectionId::Tcp(*local, *remote));
    Ok(tcp.chain(list_associations(ports)).collect())
}

/// A connected socket of TCP or UDP.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    pub(crate) proto: Proto,
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    /// Its port has a listener.
    pub(crate) is_accepted: bool,
}

/// Lists the connections of the calling thread's namespace that may still carry data.
pub(crate) fn open_connections() -> Result<Vec<Connection>, SockDiagError> {
    let listening = BTreeSet::from_iter(
        local_sockets(LISTEN, UNCONNECTED)?
            .iter()
            .map(|socket| (socket.proto, socket.at.port())),
    );
    let all = [
        list(Proto::Tcp, UNFINISHED | ACTIVE | FIN_WAIT2)?,
        list(Proto::Udp, ESTABLISHED)?,
    ]
    .into_iter()
    .flatten();
    Ok(all
        .map(|(LocalSocket { proto, at, .. }, remote)| Connection {
            proto,
            local: at,
            remote,
            is_accepted: listening.contains(&(proto, at.port())),
        })
        .collect())
}

/// The remote addresses of the established TCP and UDP sockets in the calling thread's namespace.
pub fn remote_addresses() -> Result<BTreeSet<IpAddr>, SockDiagError> {
    list_remote_addresses(ESTABLISHED)
}

/// Like [`remote_addresses`], with the closing TCP sockets that may still send data.
pub fn send_destinations() -> Result<BTreeSet<IpAddr>, SockDiagError> {
    list_remote_addresses(UNFINISHED)
}

fn list_remote_addresses(tcp_states: u32) -> Result<BTreeSet<IpAddr>, SockDiagError> {
    let sockets = [list(Proto::Tcp, tcp_states)?, list(Proto::Udp, ESTABLISHED)?];
    Ok(sockets
        .into_iter()
        .flatten()
        .map(|(_, remote)| remote.ip().to_canonical())
        .collect())
}

/// The SCTP part of [`connections`].
fn list_associations(ports: &BTreeSet<(Proto, u16)>) -> Vec<ConnectionId> {
    let all = sctp::associations();
    all.iter()
        .filter(|association| ports.contains(&(Proto::Sctp, association.port)) && association.is_active())
        .filter(|association| !all.iter().any(|other| other.is_other_end_of(association)))
        .map(|association| ConnectionId::Sctp(association.port, association.remote_port, association.inode))
        .collect()
}

/// The ports of [`listeners`], by who can reach them.
#[derive(Debug, Default)]
pub struct ListeningPorts {
    pub reachable: BTreeSet<(Proto, u16)>,
    /// Those that are bound to loopback addresses alone.
    pub loopback: BTreeSet<(Proto, u16)>,
    /// Whether some ports are reachable, and none of them over IPv6.
    pub ipv4_only: bool,
    /// The reachable ports that accept IPv6.
    pub ipv6: BTreeSet<(Proto, u16)>,
    /// The reachable listeners that are bound to one address, unless their port has a wildcard listener of that family.
    pub bound_only: BTreeSet<(Proto, SocketAddr)>,
}

/// Lists the listening ports of the calling thread's namespace, which should be an endpoint's. Skips the
/// sockets on `resolver`, which are netd's or Docker's.
pub fn listening_ports(resolver: Ipv4Addr) -> Result<ListeningPorts, SockDiagError> {
    let mut ports = ListeningPorts::default();
    let mut wildcards = BTreeSet::new();
    for listener in list_listeners()?.iter().filter(|socket| socket.at.ip() != resolver) {
        // Java binds 127.0.0.1 as a mapped address.
        let address = listener.at.ip().to_canonical();
        if address.is_ipv6() && !address.is_loopback() {
            ports.ipv6.insert((listener.proto, listener.at.port()));
        }
        if address.is_unspecified() {
            wildcards.insert((listener.proto, listener.at.port(), address.is_ipv4()));
        } else if !address.is_loopback() && listener.proto != Proto::Sctp {
            // An SCTP socket may have further addresses.
            ports
                .bound_only
                .insert((listener.proto, SocketAddr::new(address, listener.at.port())));
        }
        let group = if address.is_loopback() {
            &mut ports.loopback
        } else {
            &mut ports.reachable
        };
        group.insert((listener.proto, listener.at.port()));
    }

    ports
        .bound_only
        .retain(|(proto, at)| !wildcards.contains(&(*proto, at.port(), at.is_ipv4())));
    ports.loopback.retain(|port| !ports.reachable.contains(port));
    ports.ipv4_only = ports.ipv6.is_empty() && !ports.reachable.is_empty();
    Ok(ports)
}

/// The remote address in `struct inet_diag_msg`.
fn parse_remote(body: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(*body.get(REMOTE_PORT_OFFSET..)?.first_chunk()?);
    let address: &[u8; 16] = body.get(REMOTE_ADDRESS_OFFSET..)?.first_chunk()?;
    Some(SocketAddr::new(parse_ip(*body.first()?, address)?, port))
}

fn parse_ip(family: u8, address: &[u8; 16]) -> Option<IpAddr> {
    match i32::from(family) {
        libc::AF_INET => Some(IpAddr::V4(Ipv4Addr::from(*address.first_chunk::<4>()?))),
        libc::AF_INET6 => Some(IpAddr::V6(Ipv6Addr::from(*address))),
        _ => None,
    }
}

/// Parses the local end from a `struct inet_diag_msg`.
fn parse_local(proto: Proto, body: &[u8]) -> Option<LocalSocket> {
    let body = body.get(..MESSAGE_LEN)?;
    let port = u16::from_be_bytes(*body.get(LOCAL_PORT_OFFSET..)?.first_chunk()?);
    let address: &[u8; 16] = body.get(LOCAL_ADDRESS_OFFSET..)?.first_chunk()?;
    let ip = parse_ip(*body.first()?, address)?;
    let inode = u32::from_ne_bytes(*body.get(INODE_OFFSET..)?.first_chunk()?);
    Some(LocalSocket {
        proto,
        at: SocketAddr::new(ip, port),
        inode,
    })
}

/// A socket that holds a port, and its process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// Where it listens.
    pub at: SocketAddr,
    /// `None` for a kernel socket, or a process in another pid namespace.
    pub pid: Option<u32>,
    /// Its name (`/proc/<pid>/comm`, at most 15 characters).
    pub command: Option<String>,
}

impl std::fmt::Display for Holder {
    /// `nginx (pid 123) on 0.0.0.0:80`
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (&self.command, self.pid) {
            (Some(command), Some(pid)) => write!(f, "{command} (pid {pid}) on {}", self.at),
            (None, Some(pid)) => write!(f, "pid {pid} on {}", self.at),
            _ => write!(f, "an unknown process on {}", self.at),
        }
    }
}

/// The listeners and live connections on a local port in the calling thread's namespace. Publishing the port would
/// capture their packets. Scans /proc for their processes only if there are any.
pub fn holders(proto: Proto, port: u16) -> Result<Vec<Holder>, SockDiagError> {
    Ok(describe_holders(port_users()?, proto, port..=port))
}

/// Every port that something in the calling thread's namespace uses, as [`holders`] means it.
pub fn ports_in_use() -> Result<BTreeSet<u16>, SockDiagError> {
    Ok(port_users()?.into_iter().map(|socket| socket.at.port()).collect())
}

/// The listening (TCP, SCTP) or bound but unconnected (UDP) sockets on a port. Kernel sockets, such as VXLAN's, have no
/// process.
pub fn find_listening_processes(proto: Proto, port: u16) -> Result<Vec<Holder>, SockDiagError> {
    find_listening_processes_within(proto, port..=port)
}

/// Like [`find_listening_processes`], for a range of ports.
pub fn find_listening_processes_within(proto: Proto, ports: RangeInclusive<u16>) -> Result<Vec<Holder>, SockDiagError> {
    Ok(describe_holders(list_listeners()?, proto, ports))
}

/// Finds the processes behind those of `all` sockets that are on `ports`.
fn describe_holders(all: BTreeSet<LocalSocket>, proto: Proto, ports: RangeInclusive<u16>) -> Vec<Holder> {
    let found: Vec<LocalSocket> = all
        .into_iter()
        .filter(|socket| socket.proto == proto && ports.contains(&socket.at.port()))
        .collect();
    let owners = if found.is_empty() {
        BTreeMap::new()
    } else {
        find_owner_pids(&found.iter().map(|socket| socket.inode).collect())
    };

    let holder = |socket: LocalSocket| {
        let pid = owners.get(&socket.inode).copied();
        let command = pid
            .and_then(|pid| fs::read_to_string(format!("/proc/{pid}/comm")).ok())
            .map(|name| name.trim_end().to_owned());
        Holder {
            at: socket.at,
            pid,
            command,
        }
    };
    found.into_iter().map(holder).collect()
}

/// Maps each socket inode to the lowest pid that has it open, since a master comes before its workers.
/// Skips processes that end meanwhile, or may not be read.
fn find_owner_pids(inodes: &BTreeSet<u32>) -> BTreeMap<u32, u32> {
    let mut owners = BTreeMap::new();
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
        let fds = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        for link in fds.filter_map(|fd| fs::read_link(fd.path()).ok()) {
            let inode = link
                .to_str()
                .and_then(|target| target.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u32>().ok());
            if let Some(inode) = inode.filter(|inode| inodes.contains(inode)) {
                let lowest = owners.entry(inode).or_insert(pid);
                *lowest = pid.min(*lowest);
            }
        }
    }
    owners
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;
    use crate::{netns, testing::Folder};

    #[test]
    fn listeners_are_listed_with_their_process() {
        let folder = Folder::new("sockdiag");
        let ns = netns::create(&folder.path().join("a")).unwrap();
        netns::run_in(&ns, || {
            assert_eq!(list_listeners().unwrap(), BTreeSet::new());
            let all = TcpListener::bind("0.0.0.0:8080").unwrap();
            let six = TcpListener::bind("[::]:8081").unwrap();
            let own = TcpListener::bind("127.0.0.1:8082").unwrap();
            let udp = UdpSocket::bind("0.0.0.0:5353").unwrap();
            let connected = UdpSocket::bind("127.0.0.1:9999").unwrap();
            connected.connect("127.0.0.1:5353").unwrap();
            let client = TcpStream::connect("127.0.0.1:8080").unwrap();
            let resolver = Ipv4Addr::new(127, 0, 0, 11);
            let further = ["[::ffff:127.0.0.1]:8083", "127.0.0.11:53"].map(|at| TcpListener::bind(at).unwrap());
            let ports = listening_ports(resolver).unwrap();
            assert_eq!(ports.loopback, [(Proto::Tcp, 8082), (Proto::Tcp, 8083)].into());
            assert_eq!(
                ports.reachable,
                [(Proto::Tcp, 8080), (Proto::Tcp, 8081), (Proto::Udp, 5353)].into()
            );
            // Until its exec, a child of another test holds the socket too, and may be named instead.
            let until = std::time::Instant::now() + std::time::Duration::from_secs(5);
            let mut holder = holders(Proto::Tcp, 8082).unwrap();
            while holder[0].pid != Some(std::process::id()) && std::time::Instant::now() < until {
                holder = holders(Proto::Tcp, 8082).unwrap();
            }
            assert_eq!(holder.len(), 1);
            assert_eq!(
                (holder[0].at, holder[0].pid),
                ("127.0.0.1:8082".parse().unwrap(), Some(std::process::id()))
            );
            assert!(
                holder[0]
                    .to_string()
                    .contains(&format!("(pid {}) on 127.0.0.1:8082", std::process::id())),
                "{}",
                holder[0]
            );
            assert_eq!(holders(Proto::Udp, 8082).unwrap(), []);
            let near = client.local_addr().unwrap().port();
            assert_eq!(
                ports_in_use().unwrap(),
                [53, 5353, 8080, 8081, 8082, 8083, 9999, near].into(),
                "also the near ends of connections"
            );
            drop((all, six, own, udp, connected, client, further));
            // A child of another test holds copies of the sockets between fork and exec.
            let until = std::time::Instant::now() + std::time::Duration::from_secs(5);
            while !listening_ports(resolver).unwrap().reachable.is_empty() {
                assert!(std::time::Instant::now() < until, "closed sockets still listen");
            }
        })
        .unwrap();
    }

    #[test]
    fn outside_connections_count_until_both_ends_close() {
        use crate::rtnl::request::{VethEnd, create_veth};
        let folder = Folder::new("sockdiag-flows");
        let task = netns::create(&folder.path().join("task")).unwrap();
        let client = netns::create(&folder.path().join("client")).unwrap();
        let mut rtnl = task.rtnl().unwrap();
        let near = VethEnd {
            name: "near",
            mac: None,
            mtu: None,
            netns: None,
        };
        let far = VethEnd {
            name: "far",
            netns: Some(std::os::fd::AsFd::as_fd(&client)),
            ..near
        };
        rtnl.execute_all(&[create_veth(&near, &far)]).unwrap();
        for (ns, name, address) in [(&task, "near", "192.0.2.1/24"), (&client, "far", "192.0.2.2/24")] {
            let done = netns::run_in(ns, || {
                std::process::Command::new("sh")
                    .args([
                        "-c",
                        &format!("ip addr add {address} dev {name} && ip link set {name} up"),
                    ])
                    .status()
            });
            assert!(done.unwrap().unwrap().success());
        }
        let ports = BTreeSet::from([(Proto::Tcp, 8080)]);
        let count = || netns::run_in(&task, || connections(&ports)).unwrap().unwrap().len();
        let (server, other) = netns::run_in(&task, || {
            (
                TcpListener::bind("[::]:8080").unwrap(),
                TcpListener::bind("0.0.0.0:9090").unwrap(),
            )
        })
        .unwrap();
        assert_eq!(count(), 0);
        let connect = |port: u16| TcpStream::connect(("192.0.2.1", port)).unwrap();
        let (long, elsewhere) = netns::run_in(&client, || (connect(8080), connect(9090))).unwrap();
        let accepted = server.accept().unwrap().0;
        assert_eq!(count(), 1, "one on the port, one on another");
        let inside = netns::run_in(&task, || connect(8080)).unwrap();
        let inside_accepted = server.accept().unwrap().0;
        assert_eq!(count(), 1, "a health check is nobody's flow");
        drop(long);
        let until = std::time::Instant::now() + std::time::Duration::from_secs(5);
        // The client has closed, the server may still answer: it counts until it has closed too.
        assert_eq!(count(), 1);
        drop(accepted);
        while count() > 0 {
            assert!(std::time::Instant::now() < until);
        }
        drop((server, other, elsewhere, inside, inside_accepted));
    }

    #[test]
    fn short_messages_are_no_sockets() {
        assert_eq!(parse_local(Proto::Tcp, &[2; 71]), None);
        assert_eq!(parse_local(Proto::Tcp, &[99; 72]), None);
    }

    #[test]
    fn proc_lists_the_sockets_that_sock_diag_lists() {
        let compare = || {
            let mut open = Vec::new();
            for address in ["127.0.0.1:4660", "[::1]:4661", "[::ffff:127.0.0.2]:4662", "[::]:4663"] {
                let server = std::net::TcpListener::bind(address).unwrap();
                let client = std::net::TcpStream::connect(address).unwrap();
                open.push((
                    server.accept().unwrap(),
                    server,
                    client,
                    std::net::UdpSocket::bind(address).unwrap(),
                ));
            }
            for (proto, states, count) in [
                (Proto::Tcp, LISTEN, 4),
                (Proto::Tcp, UNFINISHED, 8),
                (Proto::Udp, UNCONNECTED, 4),
            ] {
                let by_diag = dump(proto, states)
                    .unwrap()
                    .into_iter()
                    .map(|(near, far)| (near.at, far, near.inode));
                let by_proc = proc_net::list(proto, states)
                    .unwrap()
                    .into_iter()
                    .map(|row| (row.local, row.remote, row.inode));
                assert_eq!(by_proc.len(), count, "{proto}");
                assert_eq!(BTreeSet::from_iter(by_proc), BTreeSet::from_iter(by_diag));
            }
        };
        let folder = crate::testing::Folder::new("proc-net");
        crate::netns::run_in(&crate::netns::create(&folder.path().join("a")).unwrap(), compare).unwrap();
    }
}
