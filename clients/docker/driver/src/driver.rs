//! State and helpers that the calls of dockerd and the background loops share.

use std::{
    collections::BTreeSet,
    path::PathBuf,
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
const NETD_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Interval of the comparisons with netd and Docker, while there are endpoints.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Driver {
    pub(crate) netd: Client,
    pub(crate) docker_socket: PathBuf,
    pub(crate) store: Store,
    /// Held while an IPv4 address is chosen.
    pub(crate) offering: Mutex<()>,
    /// Wakes the loop of `netd_sync`.
    pub(crate) sync_netd: Notify,
    /// Wakes the loop of `docker_sync`.
    pub(crate) sync_docker: Notify,
}

impl Driver {
    pub(crate) fn new(netd: Client, docker_socket: PathBuf, store: Store) -> Driver {
        Driver {
            netd: netd.with_timeout(NETD_TIMEOUT),
            docker_socket,
            store,
            offering: Mutex::default(),
            sync_netd: Notify::new(),
            sync_docker: Notify::new(),
        }
    }

    /// Runs `pass` forever: after each `wake`, and periodically while there are endpoints or problems.
    ///
    /// `pass` returns its problems. Each is logged only when it first appears.
    pub(crate) async fn repeat(&self, wake: &Notify, pass: impl AsyncFn() -> BTreeSet<String>) {
        let mut logged = BTreeSet::new();
        loop {
            let problems = pass().await;
            for problem in problems.difference(&logged) {
                tracing::warn!("{problem}");
            }
            logged = problems;

            if logged.is_empty() && self.store.read(|state| state.endpoints.is_empty()) {
                wake.notified().await;
            } else {
                let _ = timeout(RESYNC_INTERVAL, wake.notified()).await;
            }
        }
    }
}

/// Repeats a request for up to [`NETD_TIMEOUT`] while netd is unavailable. Docker never retries a container's start
/// that failed at boot.
pub(crate) async fn with_retries<T, F>(request: impl Fn() -> F) -> Result<T, ApiError>
where
    F: Future<Output = Result<T, ApiError>>,
{
    let start = Instant::now();
    loop {
        match request().await {
            Err(e) if e.retryable && start.elapsed() < NETD_TIMEOUT => sleep(RETRY_DELAY).await,
            answer => return answer,
        }
    }
}

pub(crate) fn invalid(message: impl Into<String>, hint: impl Into<String>) -> ApiError {
    ApiError::new(Code::Invalid, message, hint)
}

/// Builds the error for a call whose earlier steps the driver has no record of.
pub(crate) fn missing_record(what: &str) -> ApiError {
    invalid(
        format!("netd-docker-driver has no record of {what}"),
        "repeat the command",
    )
}

/// Formats an error and its hint as one line.
pub(crate) fn describe_error(e: &ApiError) -> String {
    model::hint::inline(&e.message, &e.hint)
}
