//! Sends the tasks' reports and the runner's own problems to netd, retrying until they arrive.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use model::{
    EndpointId, ServiceSpec,
    api::{RunnerStatus, TaskStatus},
    problem::{Problem, error_lines},
    reasons::TaskReason,
};
use netd_client::Client;
use netd_util::IgnorePoison;
use tokio::sync::Notify;

/// Reports of one task that wait while netd is away; older ones are dropped.
const MAX_QUEUED_REPORTS: usize = 16;

/// Pause before a report is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Interval at which problems are repeated, since a restarted netd has forgotten them.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// How often the register of problems is read.
const PROBLEM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Queues = BTreeMap<EndpointId, VecDeque<TaskStatus>>;

/// One ordered queue of reports per task. The newest report is never dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reports {
    queues: Arc<Mutex<Queues>>,
    /// Wakes the sender when a report is queued.
    pushed: Arc<Notify>,
    /// Wakes [`Reports::flushed`] when all queues are empty.
    emptied: Arc<Notify>,
}

impl Reports {
    pub(crate) fn push(&self, id: EndpointId, status: TaskStatus) {
        self.with_queues(|queues| {
            let queue = queues.entry(id).or_default();
            if queue.len() == MAX_QUEUED_REPORTS {
                queue.pop_front();
            }
            queue.push_back(status);
        });
        self.pushed.notify_one();
    }

    /// Sends reports forever.
    pub(crate) async fn run(self, netd: Client) {
        loop {
            let Some((id, status)) = self.peek_next() else {
                self.emptied.notify_waiters();
                self.pushed.notified().await;
                continue;
            };

            let answer = with_reason(&netd, status.reason)
                .put::<serde_json::Value>(&format!("/v1/tasks/{id}/status"), &status)
                .await;
            match answer {
                Ok(_) => {}
                Err(e) if e.retryable => {
                    tracing::debug!("{id}: not reported yet: {e}");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(e) => tracing::debug!("{id}: netd rejected the report: {e}"),
            }
            self.remove_sent(&id, &status);
        }
    }

    /// Waits until all reports are sent.
    pub(crate) async fn flushed(&self) {
        loop {
            let emptied = self.emptied.notified();
            if self.with_queues(|queues| queues.is_empty()) {
                return;
            }
            emptied.await;
        }
    }

    fn peek_next(&self) -> Option<(EndpointId, TaskStatus)> {
        self.with_queues(|queues| {
            queues
                .iter()
                .find_map(|(id, queue)| queue.front().map(|status| (id.clone(), status.clone())))
        })
    }

    fn remove_sent(&self, id: &EndpointId, status: &TaskStatus) {
        self.with_queues(|queues| {
            if let Some(queue) = queues.get_mut(id) {
                // The queue may have overflowed during the send, dropping this report already.
                if queue.front() == Some(status) {
                    queue.pop_front();
                }
                if queue.is_empty() {
                    queues.remove(id);
                }
            }
        });
    }

    fn with_queues<T>(&self, f: impl FnOnce(&mut Queues) -> T) -> T {
        // A panic under the lock would leave the queues consistent.
        netd_support::sync::without_reentry("the waiting reports", || f(&mut self.queues.lock().ignore_poison()))
    }
}

/// Returns a client that sends a report's reason, if there is one, in its header.
fn with_reason(netd: &Client, reason: Option<TaskReason>) -> Client {
    match serde_json::json!(reason).as_str() {
        Some(word) => netd.with_header(TaskReason::HEADER, word),
        None => netd.clone(),
    }
}

/// Keeps a few problems of each cause. A full disk fails a write for every task, and netd takes only eight lines, so
/// those would crowd out that Docker does not answer.
fn limit_each_cause(mut problems: Vec<Problem>) -> Vec<Problem> {
    const MAX_PER_CAUSE: usize = 2;

    let mut counts = BTreeMap::<_, usize>::new();
    problems.retain(|problem| {
        let count = counts.entry(problem.cause).or_default();
        *count += 1;
        *count <= MAX_PER_CAUSE
    });
    problems
}

/// Keeps netd's copy of this runner's problems current.
pub(crate) async fn report_problems(netd: Client) {
    let path = format!("/v1/runners/{}/status", ServiceSpec::DEFAULT_RUNNER);
    let mut sent = Vec::new();
    let mut repeat_at = None;
    loop {
        tokio::time::sleep(PROBLEM_CHECK_INTERVAL).await;
        let problems = error_lines(&limit_each_cause(netd_support::problems::current()));
        if problems == sent && repeat_at.is_none_or(|at| Instant::now() < at) {
            continue;
        }

        let status = RunnerStatus { problems };
        let answer = netd.put::<serde_json::Value>(&path, &status).await;
        // netd forgets the problems when it restarts.
        let must_repeat = !status.problems.is_empty() || answer.is_err_and(|e| e.retryable);
        repeat_at = must_repeat.then(|| Instant::now() + REPEAT_INTERVAL);
        sent = status.problems;
    }
}

#[cfg(test)]
mod tests {
    use model::problem::Cause;

    use super::*;

    #[test]
    fn many_problems_of_one_cause_do_not_crowd_out_another() {
        let problem = |message: String, cause| Problem::from(message).caused_by(cause);
        let mut problems = Vec::from_iter((1..=20).map(|slot| problem(format!("task {slot}"), Cause::Tasks)));
        problems.push(problem("another cause".to_owned(), Cause::Membership));

        let kept = Vec::from_iter(limit_each_cause(problems).into_iter().map(|problem| problem.message));
        assert_eq!(kept, ["task 1", "task 2", "another cause"]);
    }
}
