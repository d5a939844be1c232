//! Failover between the hosts of a registry.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use netd_config::registry_url::Url;
use tokio::time::timeout;

use super::{DiscoverError, EACH, PATIENCE};

/// Tries the host that answered last first, so that dead hosts do not delay every request.
pub(super) struct Hosts {
    pub(super) url: Url,
    last: AtomicUsize,
}

impl Hosts {
    pub(super) fn new(url: Url) -> Hosts {
        Hosts {
            url,
            last: AtomicUsize::new(0),
        }
    }

    /// The first answer that one of them gives.
    pub(super) async fn first<T, F>(&self, ask: impl Fn(String) -> F) -> Result<T, DiscoverError>
    where
        F: Future<Output = Result<T, String>>,
    {
        let all = &self.url.hosts;
        let each = turn(all.len());
        let from = self.last.load(Ordering::Relaxed);
        let mut why = Vec::new();
        for (at, host) in all.iter().enumerate().cycle().skip(from).take(all.len()) {
            match timeout(each, ask(host.clone())).await {
                Ok(Ok(answer)) => {
                    self.last.store(at, Ordering::Relaxed);
                    return Ok(answer);
                }
                Ok(Err(e)) => why.push(format!("{host}: {e}")),
                Err(_) => why.push(format!("{host}: no answer within {:.1} s", each.as_secs_f32())),
            }
        }
        Err(DiscoverError::Unreachable {
            url: self.url.to_string(),
            why: why.join("; "),
        })
    }
}

/// Timeout per host, so that all `count` hosts fit within [`PATIENCE`].
fn turn(count: usize) -> Duration {
    EACH.min(PATIENCE / u32::try_from(count + 1).unwrap_or(u32::MAX))
}
