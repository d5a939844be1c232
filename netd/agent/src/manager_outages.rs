//! Logs one line when this node loses the managers, and one when it has them back.

use std::time::Duration;

use netd_sync::watch;
use tokio::time::timeout;

/// A new leader, or a manager's restart, takes less.
const SHORTEST: Duration = Duration::from_secs(5);

pub(crate) async fn log(mut connected: watch::Receiver<bool>) {
    while connected.wait_for(|is| !is).await.is_ok() {
        if timeout(SHORTEST, connected.wait_for(|is| *is)).await.is_ok() {
            continue;
        }
        tracing::warn!("no manager is reached: tasks and traffic go on, changes wait; try: netctl node ls");
        if connected.wait_for(|is| *is).await.is_ok() {
            tracing::info!("a manager is reached again");
        }
    }
}
