//! Saves which slots (service replicas) each node has ever held.
//!
//! A *confined* worker is trusted to report only on such slots; see `dispatcher::report_filter`. The Raft log has only
//! the current placement, so without this file a restarted manager would reject the history of tasks that have moved.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use model::{
    Intent,
    problem::{Cause, Problem},
};
use netd_support::{problems::Reporter, sync::watch};
use netd_util::shell::Word;

use crate::dispatcher::{Dispatcher, HeldSlots};

/// The file's name in the state directory.
pub const FILE: &str = "held-slots.json";

/// Least time between two writes.
const SAVE_DELAY: Duration = Duration::from_secs(2);

/// Reads the file. A missing or damaged one counts as empty, which loses only task history.
pub(crate) fn load(state_dir: &Path) -> HeldSlots {
    let json = std::fs::read(state_dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or_default()
}

/// Rewrites the file whenever the slots change, as long as the cluster has a confined worker. Retries a failed write,
/// and reports it meanwhile.
pub(crate) async fn save_on_change(
    state_dir: PathBuf,
    dispatcher: Dispatcher,
    mut intents: watch::Receiver<Arc<Intent>>,
) {
    let reporter = Reporter::new(Cause::Disk);
    let mut saved = HeldSlots::default();
    while intents.changed().await.is_ok() {
        tokio::time::sleep(SAVE_DELAY).await;
        let intent = intents.borrow().clone();
        let slots = dispatcher.held_slots();
        if slots == saved || !intent.nodes.keys().any(|node| intent.is_confined(*node)) {
            reporter.clear();
            continue;
        }

        let path = state_dir.join(FILE);
        let write = move || netd_config::write_atomic(&path, &serde_json::to_vec(&slots)?, 0o600).map(|()| slots);
        match netd_support::sync::spawn_blocking(write).await {
            Ok(Ok(slots)) => {
                saved = slots;
                reporter.clear();
            }
            Ok(Err(e)) => {
                let problem = Problem::new(
                    format!("cannot write {FILE}, so a restart would lose the history of moved tasks: {e}"),
                    format!("df {}", Word(state_dir.display())),
                );
                reporter.set(Some(problem));
                // Retry without waiting for the next change.
                intents.mark_changed();
            }
            Err(_) => return,
        }
    }
}
