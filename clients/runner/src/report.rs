//! Sends the tasks' reports and the runner's own problems to netd, retrying until they arrive.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use model::{
    EndpointId, ServiceSpec,
    api::{RunnerStatus, TaskStatus},
    reasons::TaskReason,
};
use netd_client::Client;
use netd_sync::watch;
use netd_util::IgnorePoison;
use tokio::sync::Notify;

/// Reports of one task that wait while netd is away; older ones are dropped.
const KEPT: usize = 16;

/// Pause before a report is tried again.
const PAUSE: Duration = Duration::from_millis(500);

/// Interval at which problems are repeated, since a restarted netd has forgotten them.
const REPEAT: Duration = Duration::from_secs(5);

type Waiting = BTreeMap<EndpointId, VecDeque<TaskStatus>>;

/// One ordered queue of reports per task. The newest report is never dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reports {
    waiting: Arc<Mutex<Waiting>>,
    more: Arc<Notify>,
    told: Arc<Notify>,
}

impl Reports {
    pub(crate) fn push(&self, id: EndpointId, status: TaskStatus) {
        self.with(|w| {
            let queue = w.entry(id).or_default();
            if queue.len() == KEPT {
                queue.pop_front();
            }
            queue.push_back(status);
        });
        self.more.notify_one();
    }

    /// Sends reports forever.
    pub(crate) async fn run(self, netd: Client) {
        loop {
            let Some((id, status)) = self.first() else {
                self.told.notify_waiters();
                self.more.notified().await;
                continue;
            };
            let answer = with_reason(&netd, status.reason)
                .put::<serde_json::Value>(&format!("/v1/tasks/{id}/status"), &status)
                .await;
            match answer {
                Ok(_) => {}
                Err(e) if e.retryable => {
                    tracing::debug!("{id}: not reported yet: {e}");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
                Err(e) => tracing::debug!("{id}: netd rejected the report: {e}"),
            }
            self.drop_told(&id, &status);
        }
    }

    /// Waits until all reports are sent.
    pub(crate) async fn flushed(&self) {
        loop {
            let told = self.told.notified();
            if self.with(|w| w.is_empty()) {
                return;
            }
            told.await;
        }
    }

    fn first(&self) -> Option<(EndpointId, TaskStatus)> {
        self.with(|w| w.iter().find_map(|(id, q)| q.front().map(|s| (id.clone(), s.clone()))))
    }

    fn drop_told(&self, id: &EndpointId, status: &TaskStatus) {
        self.with(|w| {
            if let Some(queue) = w.get_mut(id) {
                // The queue may have overflowed during the send, dropping this report already.
                if queue.front() == Some(status) {
                    queue.pop_front();
                }
                if queue.is_empty() {
                    w.remove(id);
                }
            }
        });
    }

    fn with<T>(&self, f: impl FnOnce(&mut Waiting) -> T) -> T {
        // A panic under the lock would leave the queues consistent.
        netd_sync::without_reentry("the waiting reports", || f(&mut self.waiting.lock().ignore_poison()))
    }
}

/// Returns a client that sends a report's reason, if there is one, in its header.
fn with_reason(netd: &Client, reason: Option<TaskReason>) -> Client {
    match serde_json::json!(reason).as_str() {
        Some(word) => netd.with_header(TaskReason::HEADER, word),
        None => netd.clone(),
    }
}

/// Keeps netd's copy of this runner's problems current.
pub(crate) async fn report_problems(netd: Client, mut problems: watch::Receiver<Vec<String>>) {
    let path = format!("/v1/runners/{}/status", ServiceSpec::DEFAULT_RUNNER);
    let mut repeat = false;
    loop {
        tokio::select! {
            Ok(()) = problems.changed() => {}
            () = tokio::time::sleep(REPEAT), if repeat => {}
            else => return,
        }
        let status = RunnerStatus {
            problems: problems.borrow_and_update().clone(),
        };
        let answer = netd.put::<serde_json::Value>(&path, &status).await;
        repeat = !status.problems.is_empty() || answer.is_err_and(|e| e.retryable);
    }
}
