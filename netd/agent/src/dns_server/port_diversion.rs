//! Opens a namespace's sockets beside port 53, which a task may need for a DNS server of its own.

use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use kernel::{
    firewall::dns_port::{self, Changes, LISTENER_PORT},
    netns::{Netns, run_in},
};
use model::error::chain;

use super::serve::Sockets;

/// Least time between two checks of a namespace's rules. Each new endpoint syncs all namespaces.
const CHECKS_APART: Duration = Duration::from_secs(4);

/// Why the kernel refuses the rules. That holds for all namespaces.
static REFUSAL: OnceLock<String> = OnceLock::new();

pub(super) fn refusal() -> Option<String> {
    REFUSAL.get().cloned()
}

/// The rules that lead port 53 to a listener.
#[derive(Clone)]
pub(super) struct Diversion {
    netns: Arc<Netns>,
    address: Ipv4Addr,
    checked_at: Instant,
    changes: Arc<Changes>,
    /// Whether the last check has failed.
    failed: Arc<AtomicBool>,
}

impl Diversion {
    /// Returns a copy for [`Diversion::restore`], if a check is due.
    pub(super) fn take_turn(&mut self) -> Option<Diversion> {
        let due =
            self.checked_at.elapsed() >= CHECKS_APART && (self.changes.take() || self.failed.load(Ordering::Relaxed));
        due.then(|| {
            self.checked_at = Instant::now();
            self.clone()
        })
    }

    /// Writes the rules again if the task has removed them, as `nft flush ruleset` does.
    pub(super) fn restore(&self) {
        let restored = run_in(&self.netns, || dns_port::divert(self.address));
        self.failed.store(!matches!(restored, Ok(Ok(()))), Ordering::Relaxed);
        if let Ok(Err(e)) = restored {
            tracing::warn!("cannot restore the DNS rules of a task: {}", chain(&e));
        }
    }
}

/// Call it inside `netns`. Takes port 53 itself if the kernel lacks the rules, or the task holds the other port.
pub(super) fn open(netns: &Arc<Netns>, address: Ipv4Addr) -> io::Result<Sockets> {
    if let Ok(mut sockets) = Sockets::open(SocketAddrV4::new(address, LISTENER_PORT), true) {
        sockets.receive_diverted()?;
        let changes = dns_port::watch();
        match dns_port::divert(address) {
            Ok(()) => {
                sockets.diversion = Some(Diversion {
                    netns: netns.clone(),
                    address,
                    checked_at: Instant::now(),
                    changes: Arc::new(changes?),
                    failed: Arc::default(),
                });
                return Ok(sockets);
            }
            Err(e) => {
                let why = format!("tasks cannot bind 0.0.0.0:53 on this node: {}", chain(&e));
                if REFUSAL.set(why.clone()).is_ok() {
                    tracing::warn!("{why}");
                }
            }
        }
    }
    // Rules of an earlier run would only cost time, and a kernel without nf_tables has none.
    let _ = dns_port::remove();
    Sockets::open(SocketAddrV4::new(address, 53), true)
}
