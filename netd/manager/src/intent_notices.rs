//! Notifies the rest of this node when the Raft log yields a new intent (the cluster's desired state).
//!
//! Each notice wakes a dozen tasks on every manager, and costs as much CPU as several writes. So the first change of a
//! burst goes out at once, and the later ones share notices.

use std::{sync::Arc, time::Duration};

use model::Intent;
use netd_rpc::IntentWatch;
use netd_support::sync::watch;

/// The pause after a notice, for each change that it carried.
const PAUSE_PER_CHANGE: Duration = Duration::from_millis(5);
const MAX_PAUSE: Duration = Duration::from_millis(25);

/// Returns the pause after a notice. It grows with the burst, so a client that makes one change at a time and waits
/// for its effect sees only the shortest pause.
fn pause(changes: u64) -> Duration {
    let changes = u32::try_from(changes).unwrap_or(u32::MAX).max(1);
    PAUSE_PER_CHANGE.saturating_mul(changes).min(MAX_PAUSE)
}

/// Forwards each new intent from `log` to `subscribers`, until the log is closed.
pub(crate) async fn run(mut log: watch::Receiver<Arc<Intent>>, subscribers: IntentWatch) {
    let mut notified_revision = log.borrow().revision;
    loop {
        let intent = log.borrow_and_update().clone();
        subscribers.offer(&intent);

        let changes = intent.revision.saturating_sub(notified_revision);
        notified_revision = intent.revision;
        tokio::time::sleep(pause(changes)).await;
        if log.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_with_the_burst_up_to_a_limit() {
        let pauses = [0, 1, 2, 5, 6, u64::MAX].map(|changes| pause(changes).as_millis());
        assert_eq!(pauses, [5, 5, 10, 25, 25, 25]);
    }
}
