//! Keeps this node in a registry while it is a manager.

use std::time::Duration;

use netd_config::registry_url::Url;
use netd_sync::watch;
use netd_util::Backoff;
use tokio::{task::JoinHandle, time::timeout};

use super::{DiscoverContext, DiscoverError, OPERATION_TIMEOUT, Registry, open};

/// First and longest pause after a failure.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Longest interval between renewals, in case someone deleted the entry.
const MAX_RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps renewing an address in a registry. [`Announcer::stop`] withdraws it; after a plain drop it expires with its
/// TTL.
pub(crate) struct Announcer {
    addr: watch::Sender<Option<String>>,
    pub(super) problem: watch::Receiver<Option<String>>,
    task: JoinHandle<()>,
}

impl Announcer {
    /// Fails if the URL is invalid or the registry is read-only.
    pub(crate) fn start(url: &str, context: &DiscoverContext) -> Result<Announcer, DiscoverError> {
        let ttl = url.parse::<Url>()?.ttl;
        let registry = open(url, context)?;
        let addr = watch::Sender::new(None);
        let problem = watch::Sender::new(None);
        let problem_receiver = problem.subscribe();
        let task = tokio::spawn(keep_announced(registry, ttl, addr.subscribe(), problem));
        Ok(Announcer {
            addr,
            problem: problem_receiver,
            task,
        })
    }

    /// Sets the address to announce; `None` withdraws it, e.g. on a worker.
    pub(crate) fn set_address(&self, addr: Option<String>) {
        self.addr.send_if_modified(|old| {
            let new = *old != addr;
            *old = addr;
            new
        });
    }

    /// Why the announcement is failing.
    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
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

pub(super) async fn keep_announced(
    mut registry: Box<dyn Registry>,
    ttl: Duration,
    mut addr: watch::Receiver<Option<String>>,
    problem: watch::Sender<Option<String>>,
) {
    let mut backoff = RETRY;
    let mut announced = false;
    loop {
        let now = addr.borrow_and_update().clone();
        let result = match &now {
            Some(a) => timeout(OPERATION_TIMEOUT, registry.announce(a)).await,
            None if announced => timeout(OPERATION_TIMEOUT, registry.withdraw())
                .await
                .map(|result| result.map(|()| ttl)),
            None => Ok(Ok(ttl)),
        };
        let result = match result {
            Ok(result) => result.map_err(|e| e.to_string()),
            Err(_) => Err(format!("no answer within {} s", OPERATION_TIMEOUT.as_secs())),
        };
        let failed = result.as_ref().err().cloned();
        let wait = match result {
            Ok(granted) => {
                announced = now.is_some();
                backoff.reset();
                (granted / 3).min(MAX_RENEW_INTERVAL)
            }
            Err(why) => {
                announced |= now.is_some();
                let wait = backoff.next_delay().min(ttl / 3);
                if *problem.borrow() != failed {
                    tracing::warn!("this manager cannot be announced: {why}");
                }
                wait
            }
        };
        let succeeded = failed.is_none();
        problem.send_replace(failed.map(|why| format!("this manager cannot be announced: {why}")));
        if now.is_none() && addr.has_changed().is_err() {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = registry.lost(), if now.is_some() && succeeded => {}
            changed = addr.changed() => if changed.is_err() && !announced {
                return;
            }
        }
    }
}
