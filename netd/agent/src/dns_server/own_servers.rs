//! The servers that replace the host's resolvers for one namespace, and the side from which netd asks each.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use dns::NameTable;
use kernel::netns::{Netns, run_in};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

#[derive(Default)]
pub(super) struct OwnServers {
    /// Empty means the host's resolvers.
    pub(super) addresses: Vec<IpAddr>,
    /// The task's namespace, and netd's address in it.
    task: Option<(Arc<Netns>, Ipv4Addr)>,
    host_stands_in: bool,
}

impl OwnServers {
    pub(super) fn new(addresses: Vec<IpAddr>, netns: Arc<Netns>, netd: Ipv4Addr, host_stands_in: bool) -> Self {
        OwnServers {
            addresses,
            task: Some((netns, netd)),
            host_stands_in,
        }
    }

    /// Loopback addresses and those of the cluster's networks mean what they mean to the task. Any other server sees
    /// the host's address either way.
    pub(super) fn locate(&self, table: &NameTable) -> Vec<Resolver> {
        let locate = |ip: &IpAddr| {
            let is_inside = |netd: Ipv4Addr| *ip != netd && (ip.is_loopback() || table.is_inside(*ip));
            let task = self.task.as_ref().filter(|(_, netd)| is_inside(*netd));
            Resolver {
                address: SocketAddr::new(*ip, 53),
                netns: task.map(|(netns, _)| netns.clone()),
                host_stands_in: self.host_stands_in,
            }
        };
        self.addresses.iter().map(locate).collect()
    }
}

#[derive(Clone)]
pub(super) struct Resolver {
    pub(super) address: SocketAddr,
    /// Where netd asks from; `None` means the host.
    pub(super) netns: Option<Arc<Netns>>,
    host_stands_in: bool,
}

impl Resolver {
    pub(super) fn of_host(address: SocketAddr) -> Self {
        Resolver {
            address,
            netns: None,
            host_stands_in: false,
        }
    }

    /// The resolver to ask if this one cannot be reached.
    pub(super) fn stand_in(&self) -> Option<Resolver> {
        (self.host_stands_in && self.netns.is_some()).then(|| Resolver::of_host(self.address))
    }

    pub(super) async fn connect_udp(&self) -> io::Result<UdpSocket> {
        let any: IpAddr = match self.address {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = self.open(move || std::net::UdpSocket::bind((any, 0))).await?;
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

    async fn open<T: Send + 'static>(&self, open: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let Some(netns) = self.netns.clone() else {
            return open();
        };
        tokio::task::spawn_blocking(move || run_in(&netns, open).map_err(io::Error::other)?).await?
    }
}
