//! The addresses that netd's own servers bind.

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

/// Where the managers' RPC listens: as configured, and on IPv6 too when that is what is advertised.
pub fn rpc_listen(config: &Config, now: &NodeAddresses) -> SocketAddr {
    let listen = config.cluster.listen;
    if listen.ip().is_unspecified() && now.advertise.is_ipv6() {
        wildcard(listen.port())
    } else {
        listen
    }
}

/// Binds the managers' port.
pub async fn bind_rpc(at: SocketAddr) -> Result<TcpListener, ApiError> {
    TcpListener::bind(at).await.map_err(|e| cannot_listen(at, &e))
}

/// Binds it even if the host lacks the address. That may come late, or netd must run to be given another.
pub fn bind_rpc_ahead(at: SocketAddr) -> Result<TcpListener, ApiError> {
    let bind = || {
        let socket = if at.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }?;
        socket.set_reuseaddr(true)?;
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
        socket.bind(at)?;
        socket.listen(BACKLOG)
    };
    bind().map_err(|e| cannot_listen(at, &e))
}

fn cannot_listen(at: SocketAddr, e: &io::Error) -> ApiError {
    ApiError::new(
        Code::Conflict,
        format!("cannot listen on the managers' port {at}: {e}"),
        "set another cluster.listen, or look who has it: ss -ltnp",
    )
    .because("port_held")
    .about("port", format!("{}/tcp", at.port()))
}
