//! Polls the cluster for `netctl top` in a background task, so that keys work while netd is slow.

use std::time::Duration;

use model::{ApiError, Code, Name};
use netd_client::Client;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval_at},
};

use crate::ui::{Monitor, overview::Overview};

pub(super) struct Readings {
    /// The initial reading. It has no rates, since those need two readings.
    pub(super) first: Overview,
    pub(super) later: mpsc::Receiver<Result<Overview, ApiError>>,
    pub(super) interval: Duration,
}

/// The error for a closed channel. Only a panic ends the reader.
pub(super) fn reader_lost_error() -> ApiError {
    ApiError::new(Code::Internal, "the reader of the cluster has failed", "netctl top")
}

/// Takes the first reading, and spawns the task that takes the others. Fails if the first reading does.
pub(super) async fn start(client: Client, service: Option<Name>, interval: Duration) -> Result<Readings, ApiError> {
    let mut monitor = Monitor::new(client);
    let first = read_overview(&mut monitor, service.as_ref()).await?;

    let (sender, later) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut ticks = interval_at(Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Waiting for room first means that a slow consumer pauses the polling.
        while let Ok(permit) = sender.reserve().await {
            ticks.tick().await;
            permit.send(read_overview(&mut monitor, service.as_ref()).await);
        }
    });
    Ok(Readings { first, later, interval })
}

/// Takes one reading. With `only`, narrows its rows and totals to that service.
async fn read_overview(monitor: &mut Monitor, only: Option<&Name>) -> Result<Overview, ApiError> {
    let mut overview = monitor.read().await?;
    if let Some(name) = only {
        overview.services.retain(|service| service.name == *name);
        let unknown = || ApiError::new(Code::NotFound, format!("no service {name}"), "netctl service ls");
        overview.rates = overview.services.first().ok_or_else(unknown)?.rates.clone();
        overview.unattributed = Default::default();
    }
    Ok(overview)
}
