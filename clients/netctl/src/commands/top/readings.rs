//! Reads the cluster in the background, so that keys work while netd is slow.

use std::time::Duration;

use model::{ApiError, Code, Name};
use netd_client::Target;
use netd_ui::{Monitor, overview::Overview};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval_at},
};

pub(super) struct Readings {
    /// Has no rates yet.
    pub(super) first: Overview,
    pub(super) later: mpsc::Receiver<Result<Overview, ApiError>>,
    pub(super) interval: Duration,
}

/// The error for a closed channel. Only a panic ends the reader.
pub(super) fn lost() -> ApiError {
    ApiError::new(Code::Internal, "the reader of the cluster has failed", "netctl top")
}

/// Fails if the first reading does.
pub(super) async fn start(target: Target, service: Option<Name>, interval: Duration) -> Result<Readings, ApiError> {
    let mut monitor = Monitor::new(target);
    let first = read(&mut monitor, service.as_ref()).await?;
    let (sender, later) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut ticks = interval_at(Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while let Ok(place) = sender.reserve().await {
            ticks.tick().await;
            place.send(read(&mut monitor, service.as_ref()).await);
        }
    });
    Ok(Readings { first, later, interval })
}

async fn read(monitor: &mut Monitor, only: Option<&Name>) -> Result<Overview, ApiError> {
    let mut overview = monitor.read().await?;
    if let Some(name) = only {
        overview.services.retain(|service| service.name == *name);
        let unknown = || ApiError::new(Code::NotFound, format!("no service {name}"), "netctl service ls");
        overview.rates = overview.services.first().ok_or_else(unknown)?.rates.clone();
        overview.unattributed = Default::default();
    }
    Ok(overview)
}
