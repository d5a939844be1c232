//! Runs the volume controller's requests to nodes in the background, and paces their repeats.
//!
//! In every round, the controller names what it wants to know from each node. A [`NodePoller`] keeps at most one
//! request to a node in flight, and backs off while the subject stays the same.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use model::{ApiError, NodeId};
use netd_util::Backoff;
use tokio::task::JoinHandle;

/// The first delay before a node is asked again about the volumes of a starting task.
pub(super) const TASK_POLL_DELAY: Duration = Duration::from_millis(200);
/// The longest delay between repeats. Copies that no service uses are checked at this interval indefinitely.
const MAX_POLL_DELAY: Duration = Duration::from_secs(60);

/// A background task that is aborted when this handle is dropped.
pub(super) struct Job(JoinHandle<()>);

impl Job {
    /// Spawns `work`. A failure is only logged, because a later round starts the work again.
    pub(super) fn start(work: impl Future<Output = Result<(), ApiError>> + Send + 'static) -> Job {
        Job(netd_support::sync::spawn(async {
            if let Err(e) = work.await {
                tracing::debug!("the register of volumes is not up to date yet: {}", e.message);
            }
        }))
    }

    pub(super) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The latest request to each node. `T` is the subject of a request, such as a list of volumes.
#[derive(Default)]
pub(super) struct NodePoller<T> {
    requests: BTreeMap<NodeId, Request<T>>,
}

struct Request<T> {
    subject: T,
    job: Job,
    started: Instant,
    /// Yields the time from `started` until the same subject may be requested again.
    backoff: Backoff,
}

impl<T: PartialEq + Clone> NodePoller<T> {
    /// Calls `start` unless a request to `node` is running, or it is too early to repeat the same `subject`.
    ///
    /// The delay between repeats begins at `first_delay` and doubles. A new subject resets it.
    pub(super) fn poll(&mut self, node: NodeId, subject: T, first_delay: Duration, start: impl FnOnce(T) -> Job) {
        match self.requests.get_mut(&node) {
            Some(last) if !last.job.is_finished() => {}
            Some(last) if last.subject == subject => {
                if last.started.elapsed() >= last.backoff.peek() {
                    last.job = start(subject);
                    last.started = Instant::now();
                    last.backoff.next_delay();
                }
            }
            _ => {
                let request = Request {
                    job: start(subject.clone()),
                    subject,
                    started: Instant::now(),
                    backoff: Backoff::new(first_delay, MAX_POLL_DELAY),
                };
                self.requests.insert(node, request);
            }
        }
    }

    /// Cancels and forgets the requests to all nodes for which `keep` returns false.
    pub(super) fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) {
        self.requests.retain(|node, _| keep(node));
    }
}
