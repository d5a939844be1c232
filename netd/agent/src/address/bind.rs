//! The addresses that netd's own servers bind.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use model::{ApiError, Code};
use netd_config::Config;
use netd_rpc::NodeAddresses;
use tokio::net::TcpListener;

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
    TcpListener::bind(at).await.map_err(|e| {
        ApiError::new(
            Code::Conflict,
            format!("cannot listen on the managers' port {at}: {e}"),
            "set another cluster.listen, or look who has it: ss -ltnp",
        )
        .because("port_held")
        .about("port", format!("{}/tcp", at.port()))
    })
}
