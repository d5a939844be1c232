//! Stops all tasks of this node.

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::Supervisor;
use crate::{messages::SupervisorMessage, task::TaskEvent};

/// A service may drain for a day. Its tasks must get their signal before systemd gives up.
const LONGEST_DRAIN: Duration = Duration::from_secs(60);
/// Timeout for the final reports, and again for the removal of containers.
const FLUSH: Duration = Duration::from_secs(2);

impl Supervisor {
    /// Drains and stops every task; returns when no process of them is left.
    pub(crate) async fn stop_tasks(&mut self) {
        tracing::info!("stopping the tasks");
        let mut drains_end = Instant::now() + LONGEST_DRAIN;
        self.feed_all(&TaskEvent::HostStops);
        while !self.slots.values().all(|s| s.task.lets_host_stop()) {
            match timeout_at(drains_end, self.next()).await {
                Ok(Some(SupervisorMessage::Assignments(_))) => {}
                Ok(Some(message)) => self.take(message),
                Ok(None) => self.tick(),
                Err(_) => {
                    self.feed_all(&TaskEvent::Drained);
                    drains_end += LONGEST_DRAIN;
                }
            }
        }
        let _ = timeout(FLUSH, self.reports.flushed()).await;
        // The next run removes any container that is left.
        let _ = timeout(FLUSH, self.engine.sweep()).await;
        tracing::info!("the tasks have stopped");
    }

    /// The same in place of [`Supervisor::run`], for the tasks of an earlier netd-run.
    pub(crate) async fn stop_adopted_tasks(&mut self) {
        if !self.slots.values().all(|s| s.task.lets_host_stop()) {
            tokio::spawn(self.reports.clone().run(self.client.clone()));
            self.stop_tasks().await;
        }
    }

    fn feed_all(&mut self, event: &TaskEvent) {
        for id in Vec::from_iter(self.slots.keys().cloned()) {
            self.feed(&id, event.clone());
        }
    }
}
