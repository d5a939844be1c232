//! State and helpers that the calls of dockerd and the background loops share.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use model::{ApiError, Code};
use netd_client::Client;
use tokio::{
    sync::{Mutex, Notify},
    time::{sleep, timeout},
};

use crate::store::Store;

/// How long a call waits for a netd that is starting. dockerd gives up after 30 s.
const PATIENCE: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_millis(200);
/// Interval of the comparisons with netd and Docker, while there are endpoints.
const RESYNC: Duration = Duration::from_secs(5);

pub(crate) struct Driver {
    pub(crate) netd: Client,
    pub(crate) store: Store,
    /// Held while an IPv4 address is chosen.
    pub(crate) offering: Mutex<()>,
    pub(crate) sync_netd: Notify,
    pub(crate) sync_docker: Notify,
}

impl Driver {
    pub(crate) fn new(netd: Client, store: Store) -> Driver {
        Driver {
            netd: netd.with_timeout(PATIENCE),
            store,
            offering: Mutex::default(),
            sync_netd: Notify::new(),
            sync_docker: Notify::new(),
        }
    }

    /// Runs `pass` after each `wake`, and periodically while there is work. Logs each problem once.
    pub(crate) async fn repeat(&self, wake: &Notify, pass: impl AsyncFn() -> BTreeSet<String>) {
        let mut known = BTreeSet::new();
        loop {
            let problems = pass().await;
            for problem in problems.difference(&known) {
                tracing::warn!("{problem}");
            }
            known = problems;
            if known.is_empty() && self.store.read(|s| s.endpoints.is_empty()) {
                wake.notified().await;
            } else {
                let _ = timeout(RESYNC, wake.notified()).await;
            }
        }
    }
}

/// Repeats a request while netd is away. Docker never retries a start that failed at boot.
pub(crate) async fn patiently<T, F>(request: impl Fn() -> F) -> Result<T, ApiError>
where
    F: Future<Output = Result<T, ApiError>>,
{
    let began = Instant::now();
    loop {
        match request().await {
            Err(e) if e.retryable && began.elapsed() < PATIENCE => sleep(RETRY).await,
            answer => return answer,
        }
    }
}

pub(crate) fn invalid(message: impl Into<String>, hint: impl Into<String>) -> ApiError {
    ApiError::new(Code::Invalid, message, hint)
}

/// The error of a call whose earlier steps the driver has not seen.
pub(crate) fn interrupted(what: &str) -> ApiError {
    invalid(
        format!("netd-docker-driver has no record of {what}"),
        "repeat the command",
    )
}

pub(crate) fn describe(e: &ApiError) -> String {
    model::hint::inline(&e.message, &e.hint)
}
