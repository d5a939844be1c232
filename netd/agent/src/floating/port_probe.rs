//! Tests a floating address by connecting to one of its published TCP ports.
//!
//! If netd stops on the node that holds the address, that node's kernel keeps forwarding with frozen tables.
//! The node that would take over uses these probes to find out whether that still works.

use std::{io::ErrorKind, net::SocketAddr, time::Duration};

use futures_util::FutureExt;
use tokio::{net::TcpStream, task::JoinHandle, time::timeout};

/// The kernel repeats a lost SYN after one second, so a single loss fails no probe.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) struct PortProbe {
    pub(super) port: u16,
    connect: JoinHandle<bool>,
}

impl PortProbe {
    /// Connects in the background, and closes the connection at once.
    pub(super) fn start(to: SocketAddr) -> PortProbe {
        let connect = netd_support::sync::spawn(async move {
            match timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await {
                Ok(Ok(_)) => true,
                // A refusal is an answer too, and a local error says nothing about the holder.
                Ok(Err(e)) => !matches!(e.kind(), ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable),
                Err(_) => false,
            }
        });
        PortProbe {
            port: to.port(),
            connect,
        }
    }

    /// Whether the port has answered; `None` while the probe is under way. Drop the probe once it has a result.
    pub(super) fn poll(&mut self) -> Option<bool> {
        // A task that was cancelled proves nothing against the holder.
        (&mut self.connect).now_or_never().map(|joined| joined.unwrap_or(true))
    }
}
