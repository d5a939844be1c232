//! The leader's background questions to nodes about their volumes, and the pauses between repeats.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use model::{ApiError, NodeId};
use tokio::task::JoinHandle;

/// Least time between two rounds, and the time while a task is about to start on a new volume.
pub(super) const BUSY: Duration = Duration::from_millis(100);
/// How often a node is asked about the copies that no service uses, and the longest pause before any other repeat.
const RECHECK: Duration = Duration::from_secs(60);

/// Ends when it is dropped.
pub(super) struct Job(JoinHandle<()>);

impl Job {
    pub(super) fn start(work: impl Future<Output = Result<(), ApiError>> + Send + 'static) -> Job {
        Job(tokio::spawn(async {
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

/// A question to a node. It is repeated with growing pauses while it stays the same.
pub(super) struct Question<T> {
    about: T,
    job: Job,
    pause: Duration,
    asked: Instant,
}

pub(super) fn ask<T: PartialEq + Clone>(
    open: &mut BTreeMap<NodeId, Question<T>>,
    node: NodeId,
    about: T,
    first_pause: Duration,
    start: impl FnOnce(T) -> Job,
) {
    let pause = match open.get(&node) {
        Some(last) if !last.job.is_finished() || (last.about == about && last.asked.elapsed() < last.pause) => return,
        Some(last) if last.about == about => (last.pause * 2).min(RECHECK),
        _ => first_pause,
    };
    open.insert(
        node,
        Question {
            job: start(about.clone()),
            about,
            pause,
            asked: Instant::now(),
        },
    );
}
