//! Owns the tokio tasks that run for as long as this node is a member of a cluster.

use std::sync::Mutex;

use netd_util::IgnorePoison;
use tokio::task::JoinSet;

/// A set of tasks that end together. Dropping the set aborts them.
#[derive(Default)]
pub(crate) struct BackgroundTasks(Mutex<JoinSet<()>>);

impl BackgroundTasks {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Ok(mut running) = self.0.lock() {
            // A `JoinSet` keeps finished tasks until they are joined.
            while running.try_join_next().is_some() {}
            running.spawn(netd_support::sync::boxed(task));
        }
    }

    /// Aborts all tasks, and waits until they have ended.
    pub(crate) async fn abort_all(&self) {
        let mut running = std::mem::take(&mut *self.0.lock().ignore_poison());
        running.shutdown().await;
    }
}
