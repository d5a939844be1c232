//! Chooses and binds the addresses on which netd's own servers listen.
//!
//! The *managers' port* is the TCP port on which a manager serves RPC to the other nodes.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use model::{ApiError, Code};
use netd_config::Config;
use netd_rpc::NodeAddresses;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket};

/// Connections that wait to be accepted.
const BACKLOG: u32 = 1024;

/// The wildcard address; dual-stack if the kernel has IPv6.
pub(crate) fn wildcard(port: u16) -> SocketAddr {
    if std::path::Path::new("/proc/net/if_inet6").exists() {
        (Ipv6Addr::UNSPECIFIED, port).into()
    } else {
        (Ipv4Addr::UNSPECIFIED, port).into()
    }
}

/// Returns the listen address of the managers' port. A configured wildcard becomes dual-stack if the node
/// advertises an IPv6 address.
pub fn rpc_listen(config: &Config, addresses: &NodeAddresses) -> SocketAddr {
    let listen = config.cluster.listen;
    if listen.ip().is_unspecified() && addresses.advertise.is_ipv6() {
        wildcard(listen.port())
    } else {
        listen
    }
}

/// Binds the managers' port.
pub async fn bind_rpc(address: SocketAddr) -> Result<TcpListener, ApiError> {
    TcpListener::bind(address).await.map_err(|e| cannot_listen(address, &e))
}

/// Binds the managers' port even if the host does not have `address`.
///
/// The address may appear later. If it never does, netd must still start so that the user can set another.
pub fn bind_rpc_with_freebind(address: SocketAddr) -> Result<TcpListener, ApiError> {
    listen_with_freebind(address).map_err(|e| cannot_listen(address, &e))
}

fn listen_with_freebind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    setsockopt(&socket, sockopt::IpFreebind, &true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn cannot_listen(address: SocketAddr, e: &io::Error) -> ApiError {
    ApiError::new(
        Code::Conflict,
        format!("cannot listen on the managers' port {address}: {e}"),
        "set another cluster.listen, or look who has it: ss -ltnp",
    )
    .because("port_held")
    .about("port", format!("{}/tcp", address.port()))
}
