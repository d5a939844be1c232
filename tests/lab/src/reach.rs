//! Reaching into a host from the process that owns the lab.

use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sched::{CloneFlags, setns};

use crate::host::Host;

const PATIENCE: Duration = Duration::from_secs(5);

impl Host {
    /// Connects from inside the host to a TCP port on its own address.
    pub fn connect(&self, port: u16) -> anyhow::Result<TcpStream> {
        let to = SocketAddr::from((self.address(), port));
        self.in_network(move || TcpStream::connect_timeout(&to, PATIENCE))
            .with_context(|| format!("connecting to {to}"))
    }

    /// Opens a socket in the host's network namespace.
    pub fn in_network<T: Send + 'static>(
        &self,
        open: impl FnOnce() -> std::io::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let path = format!("/proc/{}/ns/net", self.init_pid());
        let namespace = File::open(&path).with_context(|| format!("opening {path}"))?;
        // Use a new thread, so that the caller stays in its namespace.
        let opened = std::thread::spawn(move || {
            setns(&namespace, CloneFlags::CLONE_NEWNET).context("entering the host's network")?;
            anyhow::Ok(open()?)
        });
        match opened.join() {
            Ok(opened) => opened,
            Err(_) => bail!("opening a socket panicked"),
        }
    }
}
