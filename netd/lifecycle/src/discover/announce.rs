//! Keeps this node in a registry while it is a manager.

use std::time::Duration;

use netd_config::registry_url::Url;
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use super::{DiscoverContext, DiscoverError, PATIENCE, Registry, open};

/// First and longest pause after a failure.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Longest interval between renewals, in case someone deleted the entry.
const RENEW: Duration = Duration::from_secs(60);

/// Keeps renewing an address in a registry. [`Announcer::end`] withdraws it; after a plain drop it expires with its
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
        let told = problem.subscribe();
        let task = tokio::spawn(keep(registry, ttl, addr.subscribe(), problem));
        Ok(Announcer {
            addr,
            problem: told,
            task,
        })
    }

    /// Sets the address to announce; `None` withdraws it, e.g. on a worker.
    pub(crate) fn say(&self, addr: Option<String>) {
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
    pub(crate) async fn end(self) {
        let Announcer { addr, task, .. } = self;
        addr.send_replace(None);
        drop(addr);
        // If the registry does not answer, the entry expires.
        let _ = timeout(PATIENCE, task).await;
    }
}

pub(super) async fn keep(
    mut registry: Box<dyn Registry>,
    ttl: Duration,
    mut addr: watch::Receiver<Option<String>>,
    problem: watch::Sender<Option<String>>,
) {
    let mut retry = RETRY.0;
    let mut there = false;
    loop {
        let now = addr.borrow_and_update().clone();
        let done = match &now {
            Some(a) => timeout(PATIENCE, registry.announce(a)).await,
            None if there => timeout(PATIENCE, registry.withdraw())
                .await
                .map(|done| done.map(|()| ttl)),
            None => Ok(Ok(ttl)),
        };
        let done = match done {
            Ok(done) => done.map_err(|e| e.to_string()),
            Err(_) => Err(format!("no answer within {} s", PATIENCE.as_secs())),
        };
        let failed = done.as_ref().err().cloned();
        let wait = match done {
            Ok(granted) => {
                (there, retry) = (now.is_some(), RETRY.0);
                (granted / 3).min(RENEW)
            }
            Err(why) => {
                there |= now.is_some();
                let wait = retry.min(ttl / 3);
                retry = (retry * 2).min(RETRY.1);
                if *problem.borrow() != failed {
                    tracing::warn!("this manager cannot be announced: {why}");
                }
                wait
            }
        };
        let well = failed.is_none();
        problem.send_replace(failed.map(|why| format!("this manager cannot be announced: {why}")));
        if now.is_none() && addr.has_changed().is_err() {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = registry.lost(), if now.is_some() && well => {}
            changed = addr.changed() => if changed.is_err() && !there {
                return;
            }
        }
    }
}
