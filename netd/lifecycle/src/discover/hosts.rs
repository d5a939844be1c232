//! Failover between the hosts in a registry's URL, such as `etcd://a,b,c/path`.

use std::{
    fmt::Display,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use netd_config::registry_url::Url;
use tokio::time::timeout;

use super::{DiscoverError, HOST_TIMEOUT, OPERATION_TIMEOUT};

/// The hosts of one registry. Each request starts with the one that answered most recently, so that dead hosts do not
/// delay every request.
pub(super) struct Hosts {
    pub(super) url: Url,
    last_answered: AtomicUsize,
}

impl Hosts {
    pub(super) fn new(url: Url) -> Hosts {
        Hosts {
            url,
            last_answered: AtomicUsize::new(0),
        }
    }

    /// Tries the hosts in turn, and returns the first answer.
    pub(super) async fn try_each<T, E: Display, F>(&self, request: impl Fn(String) -> F) -> Result<T, DiscoverError>
    where
        F: Future<Output = Result<T, E>>,
    {
        let hosts = &self.url.hosts;
        let limit = host_timeout(hosts.len());
        let first = self.last_answered.load(Ordering::Relaxed);

        let mut failures = Vec::new();
        for (index, host) in hosts.iter().enumerate().cycle().skip(first).take(hosts.len()) {
            match timeout(limit, request(host.clone())).await {
                Ok(Ok(answer)) => {
                    self.last_answered.store(index, Ordering::Relaxed);
                    return Ok(answer);
                }
                Ok(Err(e)) => failures.push(format!("{host}: {e}")),
                Err(_) => failures.push(format!("{host}: no answer within {:.1} s", limit.as_secs_f32())),
            }
        }

        Err(DiscoverError::Unreachable {
            url: self.url.to_string(),
            why: failures.join("; "),
        })
    }
}

/// Timeout per host, so that all `count` hosts fit within [`OPERATION_TIMEOUT`].
fn host_timeout(count: usize) -> Duration {
    HOST_TIMEOUT.min(OPERATION_TIMEOUT / u32::try_from(count + 1).unwrap_or(u32::MAX))
}
