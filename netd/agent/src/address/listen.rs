//! The addresses that a node listens on, and those that it starts with.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use model::{ApiError, Code};
use netd_config::Config;
use netd_rpc::NodeAddresses;
use tokio::net::TcpListener;

use super::NodeAddress;

/// The wildcard address; dual-stack if the kernel has IPv6.
pub(crate) fn everywhere(port: u16) -> SocketAddr {
    match std::path::Path::new("/proc/net/if_inet6").exists() {
        true => (Ipv6Addr::UNSPECIFIED, port).into(),
        false => (Ipv4Addr::UNSPECIFIED, port).into(),
    }
}

/// Where the managers' RPC listens: as configured, and on IPv6 too when that is what is advertised.
pub fn rpc_listen(config: &Config, now: &NodeAddresses) -> SocketAddr {
    let listen = config.cluster.listen;
    match listen.ip().is_unspecified() && now.advertise.is_ipv6() {
        true => everywhere(listen.port()),
        false => listen,
    }
}

/// Determines this node's addresses at startup. Falls back to the last ones if that fails (link down, DHCP late), so
/// forwarding continues. The host's next address change triggers a retry.
pub async fn where_now(mut addressing: NodeAddress, config: &Config) -> Result<(NodeAddress, NodeAddresses), ApiError> {
    let now = match (addressing.look(config).await, addressing.last(config)) {
        (Ok(now), _) => now,
        (Err(e), Some(last)) => {
            tracing::warn!(
                "{}; continuing with the last address, {}; hint: {}",
                e.message,
                last.advertise,
                e.hint
            );
            last
        }
        (Err(e), None) => return Err(e),
    };
    addressing.settle(&now);
    addressing.save(config)?;
    Ok((addressing, now))
}

/// Binds the managers' port.
pub async fn listen(at: SocketAddr) -> Result<TcpListener, ApiError> {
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
