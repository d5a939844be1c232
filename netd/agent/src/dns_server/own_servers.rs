//! The DNS servers that a task has configured in place of the host's resolvers.
//!
//! Some of them can be reached only from inside the task's network namespace. This module decides from where
//! netd queries each server, and opens the sockets there.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use dns::NameTable;
use kernel::netns::{Netns, run_in};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use crate::dns_address::DNS_PORT;

#[derive(Default)]
pub(super) struct OwnServers {
    /// Empty means the host's resolvers.
    pub(super) addresses: Vec<IpAddr>,
    /// The task's namespace, and netd's address in it.
    task: Option<(Arc<Netns>, Ipv4Addr)>,
    /// Whether to retry from the host if a server cannot be reached from the task's namespace.
    falls_back_to_host: bool,
}

impl OwnServers {
    pub(super) fn new(
        addresses: Vec<IpAddr>,
        netns: Arc<Netns>,
        listen_address: Ipv4Addr,
        falls_back_to_host: bool,
    ) -> Self {
        OwnServers {
            addresses,
            task: Some((netns, listen_address)),
            falls_back_to_host,
        }
    }

    /// Returns the servers, each with the namespace from which to query it.
    pub(super) fn locate(&self, table: &NameTable) -> Vec<Resolver> {
        self.addresses
            .iter()
            .map(|&ip| Resolver {
                address: SocketAddr::new(ip, DNS_PORT),
                netns: self.namespace_for(ip, table),
                falls_back_to_host: self.falls_back_to_host,
            })
            .collect()
    }

    /// Returns the task's namespace if `server` is on its loopback device or on a network of the cluster.
    ///
    /// Any other server is queried from the host, whose address it would see either way.
    fn namespace_for(&self, server: IpAddr, table: &NameTable) -> Option<Arc<Netns>> {
        let (netns, listen_address) = self.task.as_ref()?;
        // In the task's namespace, netd would query itself.
        if server == *listen_address {
            return None;
        }
        let is_internal = server.is_loopback() || table.is_inside(server);
        is_internal.then(|| netns.clone())
    }
}

/// An upstream DNS server.
#[derive(Clone)]
pub(super) struct Resolver {
    pub(super) address: SocketAddr,
    /// Where netd asks from; `None` means the host.
    pub(super) netns: Option<Arc<Netns>>,
    falls_back_to_host: bool,
}

impl Resolver {
    pub(super) fn of_host(address: SocketAddr) -> Self {
        Resolver {
            address,
            netns: None,
            falls_back_to_host: false,
        }
    }

    /// The resolver to ask if this one cannot be reached.
    pub(super) fn fallback(&self) -> Option<Resolver> {
        if self.falls_back_to_host && self.netns.is_some() {
            Some(Resolver::of_host(self.address))
        } else {
            None
        }
    }

    pub(super) async fn connect_udp(&self) -> io::Result<UdpSocket> {
        let wildcard: IpAddr = match self.address {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = self.open(move || std::net::UdpSocket::bind((wildcard, 0))).await?;
        socket.set_nonblocking(true)?;
        socket.connect(self.address)?;
        UdpSocket::from_std(socket)
    }

    pub(super) async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let socket = match self.address {
            SocketAddr::V4(_) => self.open(TcpSocket::new_v4).await?,
            SocketAddr::V6(_) => self.open(TcpSocket::new_v6).await?,
        };
        socket.connect(self.address).await
    }

    /// Creates a socket in the namespace from which this resolver is queried.
    async fn open<T: Send + 'static>(&self, open: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let Some(netns) = self.netns.clone() else {
            return open();
        };
        netd_sync::spawn_blocking(move || run_in(&netns, open).map_err(io::Error::other)?).await?
    }
}
