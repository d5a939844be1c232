//! Shares a container's DNS address with Docker's resolver.
//!
//! Docker listens on a random port and redirects port 53 to it by NAT. netd exempts the container's queries from that
//! rule. It relays unknown names to Docker, which knows the container's other networks, links and `--dns`.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4},
    sync::Arc,
    time::Duration,
};

use dns::{Transport, rcode};
use kernel::{
    firewall::{FirewallError, NatBypass},
    netns::{Netns, visit},
};
use tokio::{
    net::{TcpSocket, UdpSocket},
    time::timeout,
};

use super::{
    framing::{read, write},
    quota::{Limit, Quota},
};
use crate::address::DNS_PORT;

/// Source of relayed queries. Docker's rule still applies to them.
const RELAY_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 13);
/// Receive buffer in bytes: the largest size that clients commonly advertise.
const DATAGRAM_MAX: usize = 4096;

/// The tables for [`bypass`]. A table belongs to one process, and both may serve a container for a moment.
pub(super) const DAEMON_TABLE: &str = "netd-bypass";
pub(super) const STAND_IN_TABLE: &str = "netd-run-bypass";

/// Exempts queries in the calling thread's namespace from Docker's NAT rule, until the result is dropped.
pub(super) fn bypass(table: &str, address: Ipv4Addr) -> Result<NatBypass, FirewallError> {
    NatBypass::open(table, SocketAddrV4::new(address, DNS_PORT), RELAY_SOURCE)
}

/// Whether netd itself relayed a query. If Docker's rule is missing, such a query comes back to netd, and
/// must not be relayed again.
pub(super) fn is_relayed(source: IpAddr) -> bool {
    source == RELAY_SOURCE
}

/// Reads the response code, the low four bits of the header's fourth byte (RFC 1035 4.1.1).
pub(super) fn rcode_of(message: &[u8]) -> Option<u8> {
    message.get(3).map(|flags| flags & 0x0f)
}

/// A client of Docker's resolver in one container.
#[derive(Clone)]
pub(super) struct DockerResolver {
    netns: Arc<Netns>,
    address: SocketAddr,
}

impl DockerResolver {
    pub(super) fn new(netns: Arc<Netns>, address: Ipv4Addr) -> Self {
        DockerResolver {
            netns,
            address: (address, DNS_PORT).into(),
        }
    }

    /// Returns Docker's reply, unless Docker is away, slow or fails, or too many queries wait for it.
    pub(super) async fn ask(
        &self,
        query: &[u8],
        transport: Transport,
        limit: Duration,
        quota: &Quota,
    ) -> Option<Vec<u8>> {
        let _permit = quota.acquire(Limit::Relayed)?;
        let reply = match transport {
            Transport::Udp => timeout(limit, self.ask_udp(query)).await,
            Transport::Tcp => timeout(limit, self.ask_tcp(query)).await,
        };
        let Ok(Ok(reply)) = reply else { return None };
        match rcode_of(&reply) {
            Some(rcode::NOERROR | rcode::NXDOMAIN) => Some(reply),
            _ => None,
        }
    }

    async fn ask_udp(&self, query: &[u8]) -> io::Result<Vec<u8>> {
        let socket = self
            .open_in_namespace(|| std::net::UdpSocket::bind((RELAY_SOURCE, 0)))
            .await?;
        socket.set_nonblocking(true)?;
        let socket = UdpSocket::from_std(socket)?;
        socket.connect(self.address).await?;
        socket.send(query).await?;

        let mut reply = vec![0; DATAGRAM_MAX];
        let length = socket.recv(&mut reply).await?;
        reply.truncate(length);
        Ok(reply)
    }

    async fn ask_tcp(&self, query: &[u8]) -> io::Result<Vec<u8>> {
        let socket = self.open_in_namespace(TcpSocket::new_v4).await?;
        socket.bind((RELAY_SOURCE, 0).into())?;
        let mut stream = socket.connect(self.address).await?;
        write(&mut stream, query).await?;
        read(&mut stream).await
    }

    async fn open_in_namespace<T: Send + 'static>(&self, open: fn() -> io::Result<T>) -> io::Result<T> {
        let netns = self.netns.clone();
        netd_support::sync::spawn_blocking(move || visit(&netns, open).map_err(io::Error::other)?).await?
    }
}
