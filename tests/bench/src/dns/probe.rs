//! Changes an endpoint's health, and asks from a task's namespace whether a name or a VIP leads to it.

use std::fs::File;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::anyhow;
use hyper::Method;
use lab::{Host, traffic::address_query};
use nix::sched::{CloneFlags, setns};
use tests::vip_of;
use tokio::runtime::Runtime;

use super::CLIENT;
use crate::socket::Socket;

/// The only endpoint of a service, with a server on port 80.
pub(super) struct Backend {
    runtime: Runtime,
    socket: Socket,
    query: Vec<u8>,
    vip: Ipv4Addr,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Way {
    Name,
    Mesh,
}

impl Way {
    pub(super) const BOTH: [Way; 2] = [Way::Name, Way::Mesh];

    pub(super) fn metric(self) -> &'static str {
        match self {
            Way::Name => "change_seen_by_name",
            Way::Mesh => "change_seen_by_mesh",
        }
    }
}

impl Backend {
    /// Attaches it on `host`. The service must exist, on the network `app`.
    pub(super) fn start(host: &Host, service: &str) -> anyhow::Result<Backend> {
        host.attach("backend", "app", Some(service))?;
        host.serve_in_netns("backend", "server", &["lab-tool", "serve", "--port", "80"])?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Backend {
            socket: runtime.block_on(Socket::connect(host))?,
            runtime,
            query: address_query(&format!("tasks.{service}")),
            vip: vip_of(host, service)?.v4,
        })
    }

    pub(super) fn report(&mut self, healthy: bool) -> anyhow::Result<()> {
        let body = format!("{{\"healthy\":{healthy}}}");
        let request = self.socket.ask(Method::PUT, "/v1/endpoints/backend/health", body);
        self.runtime.block_on(request).map(drop)
    }

    /// Asks with a new flow from the calling thread's namespace. Silence is no verdict, and gives `None`.
    pub(super) fn is_reached(&self, way: Way) -> anyhow::Result<Option<bool>> {
        let (to, request) = match way {
            Way::Name => ((Ipv4Addr::new(127, 0, 0, 11), 53), &self.query[..]),
            Way::Mesh => ((self.vip, 80), &b"WHO\n"[..]),
        };
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        socket.connect(to)?;
        socket.send(request)?;
        let mut reply = [0; 512];
        Ok(match (socket.recv(&mut reply), way) {
            (Ok(_), Way::Name) => Some(reply[7] > 0),
            (Ok(_), Way::Mesh) => Some(true),
            (Err(e), Way::Mesh) if e.kind() == ErrorKind::ConnectionRefused => Some(false),
            (Err(_), _) => None,
        })
    }
}

/// The namespace [`CLIENT`] of a host.
pub(super) struct Client(File);

impl Client {
    pub(super) fn of(host: &Host) -> anyhow::Result<Client> {
        let path = format!("/proc/{}/root/run/netns/{CLIENT}", host.init_pid());
        Ok(Client(File::open(path)?))
    }

    /// Moves the calling thread there; see [`on_own_thread`].
    pub(super) fn enter(&self) -> anyhow::Result<()> {
        Ok(setns(&self.0, CloneFlags::CLONE_NEWNET)?)
    }
}

pub(super) fn on_own_thread<T: Send>(f: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    std::thread::scope(|scope| scope.spawn(f).join()).map_err(|_| anyhow!("the measuring thread panicked"))?
}
