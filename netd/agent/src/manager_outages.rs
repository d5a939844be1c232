//! Logs one line when this node loses the managers, and one when it has them back.

use std::time::Duration;

use netd_support::sync::watch;
use tokio::time::timeout;

/// Shorter gaps are routine: an election or a manager's restart causes one.
const MIN_LOGGED_OUTAGE: Duration = Duration::from_secs(5);

/// Follows whether this node has a stream to a manager, until the sender is dropped.
pub(crate) async fn log_outages(mut connected: watch::Receiver<bool>) {
    while connected.wait_for(|is_connected| !is_connected).await.is_ok() {
        if timeout(MIN_LOGGED_OUTAGE, connected.wait_for(|is_connected| *is_connected))
            .await
            .is_ok()
        {
            continue;
        }
        tracing::warn!("no manager is reached: tasks and traffic go on, changes wait; try: netctl node ls");
        if connected.wait_for(|is_connected| *is_connected).await.is_ok() {
            tracing::info!("a manager is reached again");
        }
    }
}
