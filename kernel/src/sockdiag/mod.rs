//! Lists the ports in use and the processes that hold them (`NETLINK_SOCK_DIAG`, linux/inet_diag.h).

mod proc_net;
mod sctp;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, Ordering},
};

use model::Proto;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use nix::errno::Errno;

use crate::netlink::{NetlinkError, Request, Socket};

/// `SOCK_DIAG_BY_FAMILY` of linux/sock_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `TCP_LISTEN` as a bit of `idiag_states` (include/net/tcp_states.h).
const LISTEN: u32 = 1 << 10;
/// `TCP_CLOSE`: a UDP socket that is bound and not connected.
const UNCONNECTED: u32 = 1 << 7;
/// `TCP_ESTABLISHED`; for UDP, a connected socket.
const ESTABLISHED: u32 = 1 << 1;
/// `TCP_ESTABLISHED`, `TCP_SYN_SENT`, `TCP_SYN_RECV`, `TCP_CLOSE_WAIT`. Sockets that only wait to expire do not count.
const LIVING: u32 = ESTABLISHED | 1 << 2 | 1 << 3 | 1 << 8;
/// Size of `struct inet_diag_msg`.
const MESSAGE: usize = 72;

/// TCP states in which ending the process would cut a connection: `TCP_ESTABLISHED`, `TCP_SYN_RECV`, `TCP_FIN_WAIT1`,
/// `TCP_CLOSE_WAIT`, `TCP_LAST_ACK`, `TCP_CLOSING`. In the others, the peer has received all data.
const UNDER_WAY: u32 = ESTABLISHED | 1 << 3 | 1 << 4 | 1 << 8 | 1 << 9 | 1 << 11;

/// The sockets could not be listed.
#[derive(Debug, thiserror::Error)]
pub enum SockDiagError {
    /// The kernel lacks sock_diag for a protocol, and its table in /proc cannot be read.
    #[error("cannot list sockets in /proc/net; hint: mount /proc")]
    Proc(#[from] std::io::Error),
    /// The exchange failed.
    #[error("cannot list sockets")]
    Netlink(#[from] NetlinkError),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listener {
    pub proto: Proto,
    /// The local address. An unspecified IPv6 address usually accepts IPv4 too.
    pub at: SocketAddr,
    /// The socket's inode; 0 for a pending connection request.
    pub inode: u32,
}

/// Everything that listens (TCP, SCTP) or is bound without being connected (UDP) in the calling thread's namespace.
pub fn listeners() -> Result<BTreeSet<Listener>, SockDiagError> {
    let mut out = sockets(LISTEN, UNCONNECTED)?;
    out.extend(sctp::listeners());
    Ok(out)
}

/// Everything that uses a port.
fn users() -> Result<BTreeSet<Listener>, SockDiagError> {
    let mut out = sockets(LISTEN | LIVING, UNCONNECTED | ESTABLISHED)?;
    out.extend(sctp::listeners());
    out.extend(sctp::associations().iter().map(|a| a.holder()));
    Ok(out)
}

fn sockets(tcp: u32, udp: u32) -> Result<BTreeSet<Listener>, SockDiagError> {
    let both = [list(Proto::Tcp, tcp)?, list(Proto::Udp, udp)?];
    Ok(both.into_iter().flatten().map(|(near, _)| near).collect())
}

/// The TCP or UDP sockets in `states`, each with its remote address.
fn list(proto: Proto, states: u32) -> Result<Vec<(Listener, SocketAddr)>, SockDiagError> {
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
    let rows = proc_net::list(proto, states)?.into_iter();
    Ok(rows
        .map(|row| {
            (
                Listener {
                    proto,
                    at: row.near,
                    inode: row.inode,
                },
                row.far,
            )
        })
        .collect())
}

fn dump(proto: Proto, states: u32) -> Result<Vec<(Listener, SocketAddr)>, NetlinkError> {
    let mut socket = Socket::open(NETLINK_SOCK_DIAG)?;
    let mut found = Vec::new();
    for family in [libc::AF_INET as u8, libc::AF_INET6 as u8] {
        // struct inet_diag_req_v2: family, protocol, extensions, padding, states, and an id of zeros.
        let mut body = vec![family, proto.number(), 0, 0];
        body.extend_from_slice(&states.to_ne_bytes());
        body.resize(body.len() + 48, 0);
        let answers = socket.dump(&Request {
            kind: SOCK_DIAG_BY_FAMILY,
            flags: 0,
            body,
        })?;
        found.extend(
            answers
                .iter()
                .filter_map(|answer| parse(proto, &answer.body).zip(far(&answer.body))),
        );
    }
    Ok(found)
}

/// Counts unfinished TCP and SCTP connections on the local `ports` in the calling thread's namespace. Excludes those
/// with both ends inside it.
pub fn connections(ports: &BTreeSet<(Proto, u16)>) -> Result<usize, SockDiagError> {
    let ends = Vec::from_iter(
        list(Proto::Tcp, UNDER_WAY)?
            .into_iter()
            .map(|(near, far)| (near.at, far)),
    );
    // A connection within the namespace lists both ends, possibly with IPv4-mapped addresses.
    let plain = |a: SocketAddr| SocketAddr::new(a.ip().to_canonical(), a.port());
    let near: BTreeSet<SocketAddr> = ends.iter().map(|(near, _)| plain(*near)).collect();
    let from_outside = ends
        .iter()
        .filter(|(at, far)| ports.contains(&(Proto::Tcp, at.port())) && !near.contains(&plain(*far)));
    Ok(from_outside.count() + associations(ports))
}

/// A connected socket of TCP or UDP.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    pub(crate) proto: Proto,
    pub(crate) near: SocketAddr,
    pub(crate) far: SocketAddr,
    /// Its port has a listener.
    pub(crate) is_accepted: bool,
}

/// Those of the calling thread's namespace that may still carry data.
pub(crate) fn open_connections() -> Result<Vec<Connection>, SockDiagError> {
    const FIN_WAIT2: u32 = 1 << 5;
    let listening = BTreeSet::from_iter(sockets(LISTEN, UNCONNECTED)?.iter().map(|l| (l.proto, l.at.port())));
    let all = [
        list(Proto::Tcp, UNDER_WAY | LIVING | FIN_WAIT2)?,
        list(Proto::Udp, ESTABLISHED)?,
    ]
    .into_iter()
    .flatten();
    Ok(all
        .map(|(Listener { proto, at, .. }, far)| Connection {
            proto,
            near: at,
            far,
            is_accepted: listening.contains(&(proto, at.port())),
        })
        .collect())
}

fn associations(ports: &BTreeSet<(Proto, u16)>) -> usize {
    let all = sctp::associations();
    let within = |a: &sctp::Association| all.iter().any(|b| (b.port, b.far) == (a.far, a.port));
    let of = |a: &&sctp::Association| ports.contains(&(Proto::Sctp, a.port)) && a.is_living() && !within(a);
    all.iter().filter(of).count()
}

/// The ports of [`listeners`], by who can reach them.
#[derive(Debug, Default)]
pub struct ListeningPorts {
    pub reachable: BTreeSet<(Proto, u16)>,
    /// Those that are bound to loopback addresses alone.
    pub loopback: BTreeSet<(Proto, u16)>,
    /// Whether some ports are reachable, and none of them over IPv6.
    pub ipv4_only: bool,
}

/// Call it in an endpoint's namespace. Skips the sockets on `resolver`, which are netd's or Docker's.
pub fn listening_ports(resolver: Ipv4Addr) -> Result<ListeningPorts, SockDiagError> {
    let mut ports = ListeningPorts::default();
    let mut accepts_ipv6 = false;
    for listener in listeners()?.iter().filter(|l| l.at.ip() != resolver) {
        // Java binds 127.0.0.1 as a mapped address.
        let address = listener.at.ip().to_canonical();
        accepts_ipv6 |= address.is_ipv6() && !address.is_loopback();
        let kind = match address.is_loopback() {
            true => &mut ports.loopback,
            false => &mut ports.reachable,
        };
        kind.insert((listener.proto, listener.at.port()));
    }
    ports.loopback.retain(|port| !ports.reachable.contains(port));
    ports.ipv4_only = !accepts_ipv6 && !ports.reachable.is_empty();
    Ok(ports)
}

/// The remote address in `struct inet_diag_msg`.
fn far(body: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(*body.get(6..)?.first_chunk()?);
    let address: &[u8; 16] = body.get(24..)?.first_chunk()?;
    Some(SocketAddr::new(ip(*body.first()?, address)?, port))
}

fn ip(family: u8, address: &[u8; 16]) -> Option<IpAddr> {
    match i32::from(family) {
        libc::AF_INET => Some(IpAddr::V4(Ipv4Addr::from(*address.first_chunk::<4>()?))),
        libc::AF_INET6 => Some(IpAddr::V6(Ipv6Addr::from(*address))),
        _ => None,
    }
}

/// `struct inet_diag_msg`: family, state, timer, retransmissions, then the id (ports, addresses, ...), ..., inode last.
fn parse(proto: Proto, body: &[u8]) -> Option<Listener> {
    let body = body.get(..MESSAGE)?;
    let port = u16::from_be_bytes(*body.get(4..)?.first_chunk()?);
    let address: &[u8; 16] = body.get(8..)?.first_chunk()?;
    let ip = ip(*body.first()?, address)?;
    let inode = u32::from_ne_bytes(*body.get(MESSAGE - 4..)?.first_chunk()?);
    Some(Listener {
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
    named(users()?, proto, port..=port)
}

/// Every port that something in the calling thread's namespace uses, as [`holders`] means it.
pub fn ports_in_use() -> Result<BTreeSet<u16>, SockDiagError> {
    Ok(users()?.into_iter().map(|l| l.at.port()).collect())
}

/// The listening (TCP, SCTP) or bound but unconnected (UDP) sockets on a port. Kernel sockets, such as VXLAN's, have no
/// process.
pub fn listening(proto: Proto, port: u16) -> Result<Vec<Holder>, SockDiagError> {
    listening_within(proto, port..=port)
}

/// Like [`listening`], for a range of ports.
pub fn listening_within(proto: Proto, ports: RangeInclusive<u16>) -> Result<Vec<Holder>, SockDiagError> {
    named(listeners()?, proto, ports)
}

fn named(all: BTreeSet<Listener>, proto: Proto, ports: RangeInclusive<u16>) -> Result<Vec<Holder>, SockDiagError> {
    let found: Vec<Listener> = all
        .into_iter()
        .filter(|l| l.proto == proto && ports.contains(&l.at.port()))
        .collect();
    let owners = if found.is_empty() {
        BTreeMap::new()
    } else {
        owners(&found.iter().map(|l| l.inode).collect())
    };
    let holder = |l: Listener| {
        let pid = owners.get(&l.inode).copied();
        let command = pid
            .and_then(|p| fs::read_to_string(format!("/proc/{p}/comm")).ok())
            .map(|c| c.trim_end().to_owned());
        Holder { at: l.at, pid, command }
    };
    Ok(found.into_iter().map(holder).collect())
}

/// Processes that have sockets open: inode -> lowest pid (a master comes before its workers). Processes that end
/// meanwhile, or may not be read, are passed over.
fn owners(inodes: &BTreeSet<u32>) -> BTreeMap<u32, u32> {
    let mut out = BTreeMap::new();
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in pids.filter_map(|e| e.file_name().to_str()?.parse::<u32>().ok()) {
        let fds = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        for link in fds.filter_map(|fd| fs::read_link(fd.path()).ok()) {
            let inode = link
                .to_str()
                .and_then(|l| l.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u32>().ok());
            if let Some(inode) = inode.filter(|i| inodes.contains(i)) {
                let lowest = out.entry(inode).or_insert(pid);
                *lowest = pid.min(*lowest);
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;
    use crate::{netns, testing::Folder};

    #[test]
    fn what_listens_in_a_namespace_is_told_with_its_owner() {
        let folder = Folder::new("sockdiag");
        let ns = netns::create(&folder.path().join("a")).unwrap();
        netns::run_in(&ns, || {
            assert_eq!(listeners().unwrap(), BTreeSet::new());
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
            let holder = holders(Proto::Tcp, 8082).unwrap();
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
    fn connections_from_outside_are_counted_until_all_is_said() {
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
        let count = || netns::run_in(&task, || connections(&ports)).unwrap().unwrap();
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
        assert_eq!(parse(Proto::Tcp, &[2; 71]), None);
        assert_eq!(parse(Proto::Tcp, &[99; 72]), None);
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
                (Proto::Tcp, UNDER_WAY, 8),
                (Proto::Udp, UNCONNECTED, 4),
            ] {
                let by_diag = dump(proto, states)
                    .unwrap()
                    .into_iter()
                    .map(|(near, far)| (near.at, far, near.inode));
                let by_proc = proc_net::list(proto, states)
                    .unwrap()
                    .into_iter()
                    .map(|row| (row.near, row.far, row.inode));
                assert_eq!(by_proc.len(), count, "{proto}");
                assert_eq!(BTreeSet::from_iter(by_proc), BTreeSet::from_iter(by_diag));
            }
        };
        let folder = crate::testing::Folder::new("proc-net");
        crate::netns::run_in(&crate::netns::create(&folder.path().join("a")).unwrap(), compare).unwrap();
    }
}
