//! Keeps this manager's address in a registry (etcd, Consul or ZooKeeper), where joining nodes can discover it.

use std::time::Duration;

use model::problem::Cause;
use netd_config::registry_url::Url;
use netd_support::{problems::Reporter, sync::watch};
use netd_util::Backoff;
use tokio::{task::JoinHandle, time::timeout};

use super::{DiscoverContext, DiscoverError, OPERATION_TIMEOUT, Registry, open};

/// First and longest pause after a failure.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Longest interval between renewals, in case someone deleted the entry.
const MAX_RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps renewing an address in a registry. [`Announcer::stop`] withdraws it; after a plain drop it expires with its
/// TTL, or in ZooKeeper at once with its session.
pub(crate) struct Announcer {
    addr: watch::Sender<Option<String>>,
    task: JoinHandle<()>,
}

impl Announcer {
    /// Starts the background task, without an address yet. Fails if the URL is invalid.
    pub(crate) fn start(url: &str, context: &DiscoverContext) -> Result<Announcer, DiscoverError> {
        let ttl = url.parse::<Url>()?.ttl;
        let registry = open(url, context)?;
        let addr = watch::Sender::new(None);
        let task = netd_support::sync::spawn(keep_announced(registry, ttl, addr.subscribe()));
        Ok(Announcer { addr, task })
    }

    /// Sets the address to announce; `None` withdraws it, e.g. on a worker.
    pub(crate) fn set_address(&self, addr: Option<String>) {
        self.addr.send_if_modified(|old| {
            let changed = *old != addr;
            *old = addr;
            changed
        });
    }

    /// Withdraws the announcement and stops.
    pub(crate) async fn stop(self) {
        let Announcer { addr, task, .. } = self;
        addr.send_replace(None);
        drop(addr);
        // If the registry does not answer, the entry expires.
        let _ = timeout(OPERATION_TIMEOUT, task).await;
    }
}

/// Announces the current value of `addr` and renews it after a third of its TTL, or withdraws it for `None`.
pub(super) async fn keep_announced(
    mut registry: Box<dyn Registry>,
    ttl: Duration,
    mut addr: watch::Receiver<Option<String>>,
) {
    let reporter = Reporter::new(Cause::Membership);
    let mut backoff = RETRY_BACKOFF;
    // Whether the registry may hold an entry. A failed request may have created one too.
    let mut announced = false;
    loop {
        let wanted = addr.borrow_and_update().clone();
        let result = match &wanted {
            Some(address) => with_timeout(registry.announce(address)).await,
            None if announced => with_timeout(registry.withdraw()).await.map(|()| ttl),
            None => Ok(ttl),
        };

        let wait = match &result {
            Ok(granted) => {
                announced = wanted.is_some();
                backoff.reset();
                (*granted / 3).min(MAX_RENEW_INTERVAL)
            }
            Err(_) => {
                announced |= wanted.is_some();
                backoff.next_delay().min(ttl / 3)
            }
        };
        let succeeded = result.is_ok();
        reporter.set(
            result
                .err()
                .map(|why| format!("this manager cannot be announced: {why}").into()),
        );

        // `Announcer::stop` clears the address and closes the channel.
        if wanted.is_none() && addr.has_changed().is_err() {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = registry.lost(), if wanted.is_some() && succeeded => {}
            // A last value arrives before the error, so `Announcer::stop` still gets its withdrawal.
            changed = addr.changed() => if changed.is_err() {
                return;
            }
        }
    }
}

async fn with_timeout<T>(operation: impl Future<Output = Result<T, DiscoverError>>) -> anyhow::Result<T> {
    match timeout(OPERATION_TIMEOUT, operation).await {
        Ok(result) => Ok(result?),
        Err(_) => anyhow::bail!("no answer within {} s", OPERATION_TIMEOUT.as_secs()),
    }
}
