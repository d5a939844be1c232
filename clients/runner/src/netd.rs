//! Asks netd to attach, drain and detach a task's *endpoint*: its network namespace, addresses and place in the
//! load balancer. The supervisor makes these calls from background tasks.

use std::{sync::Arc, time::Duration};

use model::{
    ApiError, EndpointId,
    api::{EndpointCreate, EndpointDns, EndpointDrain, EndpointView},
};
use netd_client::Client;
use tokio::{
    sync::{Mutex, Semaphore},
    time::{Instant, sleep},
};

/// Maximum concurrent requests, so that a thousand tasks do not flood netd.
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// Longest time that netd may take to drain: acknowledgements and the service's drain timeout, a day at most.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(25 * 3600);

/// How long a drain is tried while netd is away: a restart of it takes less.
const DRAIN_RETRY_PERIOD: Duration = Duration::from_secs(10);
const DRAIN_RETRY_DELAY: Duration = Duration::from_millis(200);
/// A request that netd has held for so long shows that it was back.
const MIN_UPTIME: Duration = Duration::from_secs(1);
/// Ends a drain that a crashing netd would begin again for ever.
const MAX_OUTAGES: u32 = 10;

/// How long a restart waits for a netd that hangs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// A netd client with limited concurrency.
#[derive(Debug, Clone)]
pub(crate) struct Netd {
    client: Client,
    permits: Arc<Semaphore>,
}

/// Serialises the requests for one endpoint, so that a slow attach cannot land after its detach.
pub(crate) type EndpointLock = Arc<Mutex<()>>;

impl Netd {
    pub(crate) fn new(client: Client) -> Self {
        Netd {
            client,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
        }
    }

    /// Creates the endpoint, or returns the existing one.
    pub(crate) async fn attach(
        &self,
        endpoint_lock: EndpointLock,
        id: &EndpointId,
        body: &EndpointCreate,
    ) -> Result<EndpointView, ApiError> {
        let _guard = endpoint_lock.lock().await;
        let _permit = self.permits.acquire().await;
        self.client.put(&format!("/v1/endpoints/{id}"), body).await
    }

    pub(crate) async fn set_dns(&self, id: &EndpointId, body: &EndpointDns) -> Result<(), ApiError> {
        let _permit = self.permits.acquire().await;
        let path = format!("/v1/endpoints/{id}/dns");
        self.client.put::<EndpointView>(&path, body).await.map(drop)
    }

    /// Whether netd answers a question about this endpoint now.
    pub(crate) async fn is_answering(&self, id: &EndpointId) -> bool {
        let client = self.client.clone().with_timeout(PROBE_TIMEOUT);
        match client.get::<EndpointView>(&format!("/v1/endpoints/{id}")).await {
            Ok(_) => true,
            Err(e) => e.code == model::Code::NotFound,
        }
    }

    /// Removes the endpoint. A missing one is no error.
    pub(crate) async fn detach(&self, endpoint_lock: EndpointLock, id: &EndpointId) -> Result<(), ApiError> {
        let _guard = endpoint_lock.lock().await;
        let _permit = self.permits.acquire().await;
        let answer: Result<serde_json::Value, _> = self.client.delete(&format!("/v1/endpoints/{id}")).await;
        match answer {
            Ok(_) => Ok(()),
            // Gone, or its node has left the cluster and all its endpoints with it.
            Err(e) if matches!(e.code, model::Code::NotFound | model::Code::NoCluster) => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// Waits until the endpoint is drained or netd times out. Only logs a failure, so that the task can always be
    /// stopped.
    pub(crate) async fn drain(&self, endpoint_lock: EndpointLock, id: &EndpointId, timeout_ms: u64) {
        // Wait for a pending attach, but release the lock: a drain may take long.
        drop(endpoint_lock.lock().await);

        let client = self.client.clone().with_timeout(DRAIN_TIMEOUT);
        let path = format!("/v1/endpoints/{id}/drain");
        let mut outages = Outages::default();
        loop {
            let sent_at = Instant::now();
            let body = EndpointDrain {
                timeout_ms: Some(timeout_ms),
            };
            let error = match client.post::<serde_json::Value>(&path, &body).await {
                Ok(answer) => return tracing::debug!("{id}: drained: {answer}"),
                Err(e) => e,
            };

            if !error.retryable || !outages.allows_retry(sent_at, Instant::now()) {
                return tracing::warn!("{id}: stopped without a drain: {error}");
            }
            sleep(DRAIN_RETRY_DELAY).await;
        }
    }

    /// Offers netd a drained task that goes on running. If its service has no other task, netd sends it connections
    /// for `time`, and then drains it again.
    pub(crate) async fn serve_and_drain_again(&self, id: &EndpointId, time: Duration) {
        let client = self.client.clone().with_timeout(DRAIN_TIMEOUT);
        let path = format!("/v1/endpoints/{id}/drain?serve_ms={}", time.as_millis());

        // After a failure, the task stays drained.
        if let Err(e) = client.post::<serde_json::Value>(&path, &EndpointDrain::default()).await {
            tracing::debug!("{id}: takes no connections until it is killed: {e}");
        }
    }
}

/// The absences of netd during one drain. Each gets the whole [`DRAIN_RETRY_PERIOD`].
#[derive(Default)]
struct Outages {
    count: u32,
    retry_until: Option<Instant>,
}

impl Outages {
    /// Records a failed request, and returns whether to send another.
    fn allows_retry(&mut self, sent_at: Instant, failed_at: Instant) -> bool {
        let was_back = (MIN_UPTIME..DRAIN_TIMEOUT).contains(&(failed_at - sent_at));
        if was_back || self.retry_until.is_none() {
            self.count += 1;
            self.retry_until = Some(failed_at + DRAIN_RETRY_PERIOD);
        }
        self.count <= MAX_OUTAGES && Some(failed_at) < self.retry_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_outlasts_each_restart_but_no_lasting_outage() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);

        let mut outages = Outages::default();
        for (sent, failed, retries) in [
            (0, 30, true),
            (32, 32, true),
            (33, 90, true),
            (99, 99, true),
            (100, 100, false),
        ] {
            assert_eq!(outages.allows_retry(at(sent), at(failed)), retries, "at {failed} s");
        }

        let mut crashes = Outages::default();
        let retries = (0..100).take_while(|round| crashes.allows_retry(at(round * 5), at(round * 5 + 3)));
        assert_eq!(retries.count(), MAX_OUTAGES as usize);
    }
}
