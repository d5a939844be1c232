//! Redirects a namespace's DNS queries from port 53 to the port on which netd listens.
//!
//! If netd bound port 53 itself, a task could not bind `0.0.0.0:53` for a DNS server of its own. The nftables
//! rules live in the task's namespace, where the task can remove them, so netd checks them after each change.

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
use model::problem::{Cause, Explain};
use netd_support::problems::record_failure;

/// Least time between two checks of a namespace's rules. Each new endpoint syncs all namespaces.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// Why the kernel refuses the rules. That holds for all namespaces.
static REFUSAL: OnceLock<String> = OnceLock::new();

pub(super) fn refusal() -> Option<String> {
    REFUSAL.get().cloned()
}

/// The redirecting rules of one namespace.
#[derive(Clone)]
pub(super) struct Diversion {
    netns: Arc<Netns>,
    address: Ipv4Addr,
    checked_at: Instant,
    /// Reports changes of the namespace's ruleset.
    changes: Arc<Changes>,
    /// Whether the last check has failed.
    failed: Arc<AtomicBool>,
}

impl Diversion {
    /// Installs the rules. The calling thread must be inside `netns`. Returns `None` if the kernel refuses them.
    pub(super) fn install(netns: &Arc<Netns>, address: Ipv4Addr) -> io::Result<Option<Diversion>> {
        let changes = dns_port::watch();
        if let Err(e) = dns_port::divert(address) {
            let why = format!("tasks cannot bind 0.0.0.0:53 on this node: {}", e.explain());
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

    /// If a check is due, marks it as started and returns a copy on which to call [`Diversion::restore`].
    pub(super) fn begin_check(&mut self) -> Option<Diversion> {
        if self.checked_at.elapsed() < MIN_CHECK_INTERVAL {
            return None;
        }
        let may_be_missing = self.changes.take() || self.failed.load(Ordering::Relaxed);
        if !may_be_missing {
            return None;
        }
        self.checked_at = Instant::now();
        Some(self.clone())
    }

    /// Removes the rules from a namespace that netd no longer serves. Blocking.
    pub(super) fn remove(self) {
        let removed = match run_in(&self.netns, dns_port::remove) {
            Ok(Ok(socket)) => {
                netd_support::sync::spawn_blocking(move || drop(socket));
                Ok(())
            }
            Ok(Err(e)) => Err(io::Error::other(e)),
            Err(e) => Err(io::Error::other(e)),
        };
        let failure = removed.err().map(|e| kernel::explain(&e).caused_by(Cause::Dns));
        record_failure("remove the DNS rules from a detached namespace", failure);
    }

    /// Writes the rules again if the task has removed them, as `nft flush ruleset` does.
    pub(super) fn restore(&self) {
        let restored = run_in(&self.netns, || dns_port::divert(self.address));
        self.failed.store(!matches!(restored, Ok(Ok(()))), Ordering::Relaxed);
        if let Ok(Err(e)) = restored {
            tracing::warn!("cannot restore the DNS rules of a task: {}", e.explain());
        }
    }
}
