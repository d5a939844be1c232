//! Leads a namespace's queries to another port, since a task may need port 53 for a DNS server of its own.

use std::{
    io,
    net::Ipv4Addr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use kernel::{
    firewall::dns_port::{self, Changes},
    netns::{Netns, run_in},
};
use model::error::chain;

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
    /// Call it inside `netns`. Returns `None` if the kernel refuses the rules.
    pub(super) fn install(netns: &Arc<Netns>, address: Ipv4Addr) -> io::Result<Option<Diversion>> {
        let changes = dns_port::watch();
        if let Err(e) = dns_port::divert(address) {
            let why = format!("tasks cannot bind 0.0.0.0:53 on this node: {}", chain(&e));
            if REFUSAL.set(why.clone()).is_ok() {
                tracing::warn!("{why}");
            }
            return Ok(None);
        }
        Ok(Some(Diversion {
            netns: netns.clone(),
            address,
            checked_at: Instant::now(),
            changes: Arc::new(changes?),
            failed: Arc::default(),
        }))
    }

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
