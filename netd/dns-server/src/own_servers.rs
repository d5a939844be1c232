//! The DNS servers that a task has configured in place of the host's resolvers.
//!
//! netd queries them from inside the task's network namespace, so that the queries follow the task's routes and
//! meet its firewall. This module opens the sockets there, and decides when the host may ask instead.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use dns::NameTable;
use kernel::{
    bpf::policy::{admit_query, read_guard_tags},
    netns::{Netns, visit},
    rtnl::{Rtnl, RtnlError},
};
use model::Proto;
use tokio::{
    net::{TcpSocket, TcpStream, UdpSocket},
    sync::Semaphore,
};

use super::{shared_read::SharedRead, silent_servers::SilentServers};
use crate::address::DNS_PORT;

/// Stands for the outside in a lookup of the task's routes (RFC 5737). Nothing is sent there.
const OUTSIDE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// The threads that the queries of one namespace may use at a time. A thread for each query of a burst would keep the
/// node from answering its peers.
const MAX_THREADS: usize = 2;

/// A namespace's settings for foreign names.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ServerSettings {
    /// Empty means the host's resolvers.
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the host may ask a server on loopback or in the cluster that refuses the task.
    pub(super) falls_back_to_host: bool,
    /// Whether the task has chosen its way out, which a query from the host would bypass.
    pub(super) has_way_out: bool,
    /// The numbers by which the policy program knows the namespace's endpoints.
    pub(super) guards: Vec<u64>,
}

#[derive(Default)]
pub(super) struct OwnServers {
    pub(super) settings: ServerSettings,
    /// `None` for the host's own listener.
    task: Option<Arc<TaskSide>>,
}

/// The namespace from which a task's servers are queried.
pub(super) struct TaskSide {
    /// Sets the task's answers apart in the cache. An inode would not do, since the next namespace reuses it.
    pub(super) cache_scope: u64,
    pub(super) silent: SilentServers,
    netns: Arc<Netns>,
    listen_address: Ipv4Addr,
    has_way_out: bool,
    guards: Vec<u64>,
    guard_tags: SharedRead<Vec<u32>>,
    policy_pins: Option<PathBuf>,
    threads: Semaphore,
}

impl OwnServers {
    pub(super) fn new(
        settings: ServerSettings,
        netns: Arc<Netns>,
        listen_address: Ipv4Addr,
        policy_pins: Option<PathBuf>,
    ) -> Self {
        static NEXT_SCOPE: AtomicU64 = AtomicU64::new(0);

        let task = TaskSide {
            cache_scope: NEXT_SCOPE.fetch_add(1, Relaxed),
            silent: SilentServers::default(),
            netns,
            listen_address,
            has_way_out: settings.has_way_out,
            guards: settings.guards.clone(),
            guard_tags: SharedRead::default(),
            policy_pins,
            threads: Semaphore::new(MAX_THREADS),
        };
        OwnServers {
            settings,
            task: Some(Arc::new(task)),
        }
    }

    /// Returns the servers, each with the namespace from which to query it.
    pub(super) fn locate(&self, table: &NameTable) -> Vec<Resolver> {
        self.settings
            .addresses
            .iter()
            .map(|&ip| Resolver {
                address: SocketAddr::new(ip, DNS_PORT),
                // At its own address in the task's namespace, netd would query itself.
                task: self.task.clone().filter(|task| ip != task.listen_address),
                falls_back_to_host: self.settings.falls_back_to_host && (ip.is_loopback() || table.is_inside(ip)),
            })
            .collect()
    }
}

impl TaskSide {
    /// Runs `f` in the namespace, on a thread that may block.
    async fn run<T: Send + 'static>(
        self: Arc<Self>,
        f: impl FnOnce(&TaskSide) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let task = self.clone();
        self.run_blocking(move || visit(&task.netns, || f(&task)).map_err(io::Error::other)?)
            .await
    }

    /// Runs `f` on a thread that may block.
    async fn run_blocking<T: Send + 'static>(
        &self,
        f: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let _thread = self.threads.acquire().await.map_err(io::Error::other)?;
        netd_support::sync::spawn_blocking(f).await?
    }

    /// Takes one query past the task's outward policy, which has no rule for it.
    fn admit(&self, asked_at: Instant, proto: Proto, from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        let Some(pins) = &self.policy_pins else {
            return Ok(());
        };
        let tags = self
            .guard_tags
            .read_after(asked_at, || read_guard_tags(pins, &self.guards));
        tags.and_then(|tags| admit_query(pins, &tags, proto, from, to))
            .map_err(io::Error::other)
    }
}

/// An upstream DNS server.
#[derive(Clone)]
pub(super) struct Resolver {
    pub(super) address: SocketAddr,
    /// Where netd asks from; `None` means the host.
    pub(super) task: Option<Arc<TaskSide>>,
    falls_back_to_host: bool,
}

impl Resolver {
    pub(super) fn of_host(address: SocketAddr) -> Self {
        Resolver {
            address,
            task: None,
            falls_back_to_host: false,
        }
    }

    /// Returns the same server as the host reaches it, if the host may ask after the task's query has met `error`.
    ///
    /// It never may for a task that has closed or diverted its way out, because the query would leak.
    pub(super) async fn fallback(&self, error: &io::Error) -> Option<Resolver> {
        // A packet that the task's own firewall drops fails with EPERM.
        if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::PermissionDenied) {
            return None;
        }
        let is_allowed = self.falls_back_to_host;
        let needs_ipv6 = self.address.is_ipv6() && !self.address.ip().is_loopback();
        if !is_allowed && !needs_ipv6 {
            return None;
        }

        let task = self.task.clone().filter(|task| !task.has_way_out)?;
        let routing = task
            .run(|_| read_routing(OUTSIDE).map_err(io::Error::other))
            .await
            .ok()?;
        let may_ask = routing.is_plain && (is_allowed || !routing.has_ipv6);
        may_ask.then(|| Resolver::of_host(self.address))
    }

    /// Returns the same server as the host reaches it, if it runs on this host and the task lets `query` go there.
    ///
    /// The host's firewall, or the server itself, may turn the overlay's addresses away.
    pub(super) async fn on_this_host(&self, query: &[u8]) -> Option<Resolver> {
        let task = self.task.clone().filter(|task| !task.has_way_out)?;
        let server = self.address.ip();
        let from_host = task.run_blocking(move || {
            let route = Rtnl::open().and_then(|mut rtnl| rtnl.route_to(server));
            route.map_err(io::Error::other)
        });
        if !from_host.await.ok()?.local {
            return None;
        }

        let is_plain = task.run(move |_| {
            Ok([OUTSIDE, server]
                .into_iter()
                .all(|to| read_routing(to).is_ok_and(|routing| routing.is_plain)))
        });
        if !is_plain.await.ok()? {
            return None;
        }

        // Only a packet shows what the task's own firewall does. If that drops it, the call fails with EPERM.
        self.connect_udp().await.ok()?.send(query).await.ok()?;
        Some(Resolver::of_host(self.address))
    }

    pub(super) async fn connect_udp(&self) -> io::Result<UdpSocket> {
        let server = self.address;
        let Some(task) = self.task.clone() else {
            return UdpSocket::from_std(open_udp(server)?);
        };

        let asked_at = Instant::now();
        let opened = task.run(move |task| {
            let socket = open_udp(server)?;
            task.admit(asked_at, Proto::Udp, socket.local_addr()?, server)?;
            Ok(socket)
        });
        UdpSocket::from_std(opened.await?)
    }

    pub(super) async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let server = self.address;
        let Some(task) = self.task.clone() else {
            return TcpStream::connect(server).await;
        };

        let asked_at = Instant::now();
        let opened = task.run(move |task| {
            let socket = match server {
                SocketAddr::V4(_) => TcpSocket::new_v4()?,
                SocketAddr::V6(_) => TcpSocket::new_v6()?,
            };
            // Policy must know the source before the SYN leaves. A connected UDP socket shows the kernel's choice.
            socket.bind(wildcard_for(server))?;
            let source = SocketAddr::new(open_udp(server)?.local_addr()?.ip(), socket.local_addr()?.port());
            task.admit(asked_at, Proto::Tcp, source, server)?;
            Ok(socket)
        });
        opened.await?.connect(server).await
    }
}

fn wildcard_for(server: SocketAddr) -> SocketAddr {
    match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

fn open_udp(server: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = std::net::UdpSocket::bind(wildcard_for(server))?;
    socket.set_nonblocking(true)?;
    socket.connect(server)?;
    Ok(socket)
}

/// How a task reaches an address.
struct Routing {
    /// Its packets go straight to the node, so a query from the host takes the same way from there on.
    is_plain: bool,
    has_ipv6: bool,
}

/// Reads the calling thread's namespace.
fn read_routing(to: IpAddr) -> Result<Routing, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    let route = rtnl.route_to(to)?;
    let is_on_overlay = overlay::names::is_ours(route.link.alias.as_deref());
    let mut routing = Routing {
        is_plain: is_on_overlay || route.link.kind.as_deref() == Some("veth"),
        has_ipv6: false,
    };

    for address in rtnl.addresses()? {
        // A next hop in the overlay's subnet is another task.
        if is_on_overlay && route.via.is_some_and(|via| address.net.contains(&via)) {
            routing.is_plain = false;
        }
        if let IpAddr::V6(ip) = address.net.addr() {
            routing.has_ipv6 |= !ip.is_loopback() && !ip.is_unicast_link_local();
        }
    }
    Ok(routing)
}
