//! Gossip's sockets in the namespace of WireGuard, which exist while the cluster has a node behind NAT.
//!
//! The WireGuard tunnel is the only way to such a node, so gossip with it runs inside the tunnel. The device has a
//! network namespace of its own. See `netd/gossip/src/nat.rs`.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kernel::netns::{self, Netns};
use model::{Intent, NodeId};
use netd_gossip::nat;
use overlay::{inner_address, wireguard::GOSSIP_PORT};
use tokio::{
    net::{TcpListener, TcpSocket, UdpSocket},
    time::sleep,
};

use super::{GossipShared, tcp};

/// The namespace is polled, because the reconciler may create or replace it at any time.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct TunnelSockets {
    netns: Netns,
    pub(super) udp: UdpSocket,
    tcp: TcpListener,
}

impl TunnelSockets {
    fn open(netns: Netns) -> io::Result<TunnelSockets> {
        let address = (Ipv4Addr::UNSPECIFIED, GOSSIP_PORT);
        let bind = || {
            io::Result::Ok((
                std::net::UdpSocket::bind(address)?,
                std::net::TcpListener::bind(address)?,
            ))
        };
        let (udp, tcp) = netns::run_in(&netns, bind).map_err(io::Error::other)??;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        Ok(TunnelSockets {
            netns,
            udp: UdpSocket::from_std(udp)?,
            tcp: TcpListener::from_std(tcp)?,
        })
    }

    pub(super) fn try_send_to(&self, packet: &[u8], node: NodeId) -> io::Result<usize> {
        self.udp.try_send_to(packet, tunnel_address(node))
    }

    pub(super) async fn send_to(&self, packet: &[u8], node: NodeId) -> io::Result<usize> {
        self.udp.send_to(packet, tunnel_address(node)).await
    }
}

fn tunnel_address(node: NodeId) -> SocketAddr {
    (inner_address(node), GOSSIP_PORT).into()
}

fn has_node_behind_nat(intent: &Intent) -> bool {
    intent.fields.nodes_behind_nat().next().is_some()
}

impl GossipShared {
    pub(super) fn tunnel(&self) -> io::Result<Arc<TunnelSockets>> {
        self.tunnel
            .load_full()
            .ok_or_else(|| io::Error::other("this node's encrypted tunnel is not up"))
    }

    /// A socket in the namespace that leads to `addr`, and the address to connect it to.
    pub(super) fn socket_for(&self, addr: SocketAddr) -> io::Result<(TcpSocket, SocketAddr)> {
        Ok(match nat::tunnel_peer(addr) {
            Some(node) => {
                let socket = netns::run_in(&self.tunnel()?.netns, TcpSocket::new_v4);
                (socket.map_err(io::Error::other)??, tunnel_address(node))
            }
            None if addr.is_ipv4() => (TcpSocket::new_v4()?, addr),
            None => (TcpSocket::new_v6()?, addr),
        })
    }

    /// Opens WireGuard's namespace. Returns `None` if gossip does not need it, or if it cannot be opened.
    fn wanted_namespace(&self, path: &Path) -> Option<Netns> {
        if !has_node_behind_nat(&self.intent.borrow()) {
            return None;
        }
        Netns::open(path).ok()
    }

    /// Opens the sockets if they are needed, and records a failure for the node's status.
    pub(super) fn open_tunnel(&self, path: &Path) {
        let opened = self.wanted_namespace(path).map(TunnelSockets::open).transpose();
        let problem = opened.as_ref().err().map(|e| {
            let context = format!(
                "gossip across NAT cannot listen on port {GOSSIP_PORT} in {}",
                path.display()
            );
            kernel::explain(e).context(context).or_remedy("journalctl -u netd")
        });
        self.tunnel_failure.set(problem);
        self.tunnel.store(opened.ok().flatten().map(Arc::new));
        self.wake.notify_one();
    }
}

/// Accepts connections, and follows the namespace. Runs until it is aborted.
pub(super) async fn run(shared: Arc<GossipShared>, path: PathBuf) {
    let mut intent = shared.intent.clone();
    loop {
        if let Ok(sockets) = shared.tunnel() {
            let outdated = async {
                while shared
                    .wanted_namespace(&path)
                    .is_some_and(|netns| netns.id() == sockets.netns.id())
                {
                    sleep(RECHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                () = tcp::serve(&shared, &sockets.tcp) => {}
                () = outdated => {}
            }

            // Any socket would keep the former namespace alive, and so WireGuard's port.
            shared.tunnel.store(None);
            shared.with_pool(|pool, _| pool.clear());
            shared.wake.notify_one();
        }

        sleep(RECHECK_INTERVAL).await;
        if intent.wait_for(|intent| has_node_behind_nat(intent)).await.is_err() {
            return;
        }
        shared.open_tunnel(&path);
    }
}
