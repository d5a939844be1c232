//! Polls netd on behalf of all browsers.
//!
//! [`Feed::run`] takes a *reading*, an overview of the cluster, at a fixed interval, and the request handlers wait
//! for it. So netd's load does not grow with the number of browsers. Polling stops while no browser asks.

use std::{convert::Infallible, time::Duration};

use axum::body::Bytes;
use model::ApiError;
use netd_client::Client;
use netd_support::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::ui::monitor::Monitor;

/// The time between readings. IPVS updates its counters this often.
const INTERVAL: Duration = Duration::from_secs(2);
/// Readings continue this long after the last request, so that a glance at another tab keeps the trends.
const LINGER: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
struct Reading {
    finished_at: Instant,
    json: Result<Bytes, ApiError>,
}

#[derive(Debug, Default)]
pub(crate) struct Feed {
    last_request: watch::Sender<Option<Instant>>,
    newest: watch::Sender<Option<Reading>>,
}

impl Feed {
    /// Returns an overview as JSON that is at most [`INTERVAL`] old.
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
            if let Some(reading) = newest.filter(|reading| reading.finished_at + age > now) {
                return reading.json;
            }
            // Cannot fail: `self` holds the sender.
            let _ = readings.changed().await;
        }
    }

    /// Takes readings from the netd of `client` whenever a browser has asked within [`LINGER`].
    pub(crate) async fn run(&self, client: Client) -> Infallible {
        let mut requests = self.last_request.subscribe();
        loop {
            let _ = requests.wait_for(is_recent).await;
            let mut monitor = Monitor::new(client.clone());
            while is_recent(&requests.borrow()) {
                let start = Instant::now();
                let json = monitor.read().await.and_then(|overview| {
                    let json = serde_json::to_vec(&overview).map(Bytes::from);
                    json.map_err(|e| ApiError::internal("cannot write the overview as JSON", e))
                });
                let finished_at = Instant::now();
                self.newest.send_replace(Some(Reading { finished_at, json }));

                // An overloaded netd gets a pause between readings.
                sleep_until((start + INTERVAL).max(finished_at + INTERVAL / 2)).await;
            }
        }
    }
}

fn is_recent(last_request: &Option<Instant>) -> bool {
    last_request.is_some_and(|time| time.elapsed() < LINGER)
}
