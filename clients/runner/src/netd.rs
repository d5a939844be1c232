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
        let mut retry_until = None;
        loop {
            let body = EndpointDrain {
                timeout_ms: Some(timeout_ms),
            };
            let error = match client.post::<serde_json::Value>(&path, &body).await {
                Ok(answer) => return tracing::debug!("{id}: drained: {answer}"),
                Err(e) => e,
            };

            // The period begins at the first failure, since netd may restart late in a long drain.
            let retry_until = *retry_until.get_or_insert(Instant::now() + DRAIN_RETRY_PERIOD);
            if !error.retryable || Instant::now() >= retry_until {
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

        // A netd before 0.5 refuses the parameter, and the task stays drained.
        if let Err(e) = client.post::<serde_json::Value>(&path, &EndpointDrain::default()).await {
            tracing::debug!("{id}: takes no connections until it is killed: {e}");
        }
    }
}
