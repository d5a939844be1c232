//! Failover between the hosts of a registry.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use netd_config::registry_url::Url;
use tokio::time::timeout;

use super::{DiscoverError, HOST_TIMEOUT, OPERATION_TIMEOUT};

/// Tries the host that answered last first, so that dead hosts do not delay every request.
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
    pub(super) async fn try_each<T, F>(&self, request: impl Fn(String) -> F) -> Result<T, DiscoverError>
    where
        F: Future<Output = Result<T, String>>,
    {
        let all = &self.url.hosts;
        let limit = host_timeout(all.len());
        let from = self.last_answered.load(Ordering::Relaxed);
        let mut why = Vec::new();
        for (at, host) in all.iter().enumerate().cycle().skip(from).take(all.len()) {
            match timeout(limit, request(host.clone())).await {
                Ok(Ok(answer)) => {
                    self.last_answered.store(at, Ordering::Relaxed);
                    return Ok(answer);
                }
                Ok(Err(e)) => why.push(format!("{host}: {e}")),
                Err(_) => why.push(format!("{host}: no answer within {:.1} s", limit.as_secs_f32())),
            }
        }
        Err(DiscoverError::Unreachable {
            url: self.url.to_string(),
            why: why.join("; "),
        })
    }
}

/// Timeout per host, so that all `count` hosts fit within [`OPERATION_TIMEOUT`].
fn host_timeout(count: usize) -> Duration {
    HOST_TIMEOUT.min(OPERATION_TIMEOUT / u32::try_from(count + 1).unwrap_or(u32::MAX))
}
