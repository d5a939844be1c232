//! Shares one reading of netd among all browsers, and reads nothing while no browser asks.

use std::{convert::Infallible, time::Duration};

use axum::body::Bytes;
use model::ApiError;
use netd_client::Target;
use netd_sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::monitor::Monitor;

/// IPVS updates its counters this often.
const INTERVAL: Duration = Duration::from_secs(2);
/// Readings continue this long after the last request, so that a glance at another tab keeps the trends.
const LINGER: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
struct Reading {
    at: Instant,
    json: Result<Bytes, ApiError>,
}

#[derive(Debug, Default)]
pub(crate) struct Feed {
    last_request: watch::Sender<Option<Instant>>,
    newest: watch::Sender<Option<Reading>>,
}

impl Feed {
    /// An overview as JSON, at most [`INTERVAL`] old.
    pub(crate) async fn current(&self) -> Result<Bytes, ApiError> {
        self.younger_than(INTERVAL).await
    }

    /// Waits for the next overview.
    pub(crate) async fn next(&self) -> Result<Bytes, ApiError> {
        self.younger_than(Duration::ZERO).await
    }

    async fn younger_than(&self, age: Duration) -> Result<Bytes, ApiError> {
        let now = Instant::now();
        self.last_request.send_replace(Some(now));
        let mut readings = self.newest.subscribe();
        loop {
            let newest = readings.borrow_and_update().clone();
            if let Some(reading) = newest.filter(|reading| reading.at + age > now) {
                return reading.json;
            }
            // Cannot fail: `self` holds the sender.
            let _ = readings.changed().await;
        }
    }

    pub(crate) async fn run(&self, target: Target) -> Infallible {
        let recent = |at: &Option<Instant>| at.is_some_and(|at| at.elapsed() < LINGER);
        let mut requests = self.last_request.subscribe();
        loop {
            let _ = requests.wait_for(recent).await;
            let mut monitor = Monitor::new(target.clone());
            while recent(&requests.borrow()) {
                let start = Instant::now();
                let json = monitor.read().await.and_then(|overview| {
                    let json = serde_json::to_vec(&overview).map(Bytes::from);
                    json.map_err(|e| ApiError::internal("cannot write the overview as JSON", e))
                });
                let at = Instant::now();
                self.newest.send_replace(Some(Reading { at, json }));
                // An overloaded netd gets a pause between readings.
                sleep_until((start + INTERVAL).max(at + INTERVAL / 2)).await;
            }
        }
    }
}
