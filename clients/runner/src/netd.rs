//! Requests to netd about one task's endpoint.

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
const AT_ONCE: usize = 16;

/// Longest time that netd may take to drain: acknowledgements and the service's drain timeout, a day at most.
const DRAIN: Duration = Duration::from_secs(25 * 3600);

/// How long a drain is tried while netd is away: a restart of it takes less.
const DRAIN_RETRY: Duration = Duration::from_secs(10);

/// A netd client with limited concurrency.
#[derive(Debug, Clone)]
pub(crate) struct Netd {
    client: Client,
    room: Arc<Semaphore>,
}

/// Serialises the requests for one endpoint, so that a slow attach cannot land after its detach.
pub(crate) type Turn = Arc<Mutex<()>>;

impl Netd {
    pub(crate) fn new(client: Client) -> Self {
        Netd {
            client,
            room: Arc::new(Semaphore::new(AT_ONCE)),
        }
    }

    /// Creates the endpoint, or returns the existing one.
    pub(crate) async fn attach(
        &self,
        turn: Turn,
        id: &EndpointId,
        body: &EndpointCreate,
    ) -> Result<EndpointView, ApiError> {
        let _turn = turn.lock().await;
        let _room = self.room.acquire().await;
        self.client.put(&format!("/v1/endpoints/{id}"), body).await
    }

    pub(crate) async fn set_dns(&self, id: &EndpointId, body: &EndpointDns) -> Result<(), ApiError> {
        let _room = self.room.acquire().await;
        let path = format!("/v1/endpoints/{id}/dns");
        self.client.put::<EndpointView>(&path, body).await.map(drop)
    }

    pub(crate) async fn detach(&self, turn: Turn, id: &EndpointId) -> Result<(), ApiError> {
        let _turn = turn.lock().await;
        let _room = self.room.acquire().await;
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
    pub(crate) async fn drain(&self, turn: Turn, id: &EndpointId, timeout_ms: u64) {
        // Wait for a pending attach, but release the lock: a drain may take long.
        drop(turn.lock().await);
        let client = self.client.clone().with_timeout(DRAIN);
        let path = format!("/v1/endpoints/{id}/drain");
        let end = Instant::now() + DRAIN_RETRY;
        loop {
            let body = EndpointDrain {
                timeout_ms: Some(timeout_ms),
            };
            let answer = client.post::<serde_json::Value>(&path, &body).await;
            match answer {
                Ok(answer) => {
                    tracing::debug!("{id}: drained: {answer}");
                    return;
                }
                Err(e) if e.retryable && Instant::now() < end => {
                    sleep(Duration::from_millis(200)).await;
                }
                Err(e) => {
                    tracing::warn!("{id}: stopped without a drain: {e}");
                    return;
                }
            }
        }
    }
}
