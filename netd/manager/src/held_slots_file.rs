//! Stores which slots each node has held, so that a restarted manager accepts the history of tasks that have moved.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use model::Intent;
use netd_sync::watch;

use crate::dispatcher::{Dispatcher, HeldSlots};

pub const FILE: &str = "held-slots.json";

/// Least time between two writes.
const SAVE_DELAY: Duration = Duration::from_secs(2);

/// Without the file, only that history is missing.
pub(crate) fn load(state_dir: &Path) -> HeldSlots {
    let json = std::fs::read(state_dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or_default()
}

/// Repeats a failed write, and keeps its cause in `problem` meanwhile.
pub(crate) async fn keep(
    state_dir: PathBuf,
    dispatcher: Dispatcher,
    mut intents: watch::Receiver<Arc<Intent>>,
    problem: watch::Sender<Option<String>>,
) {
    let mut saved = HeldSlots::default();
    while intents.changed().await.is_ok() {
        tokio::time::sleep(SAVE_DELAY).await;
        let intent = intents.borrow().clone();
        let slots = dispatcher.held_slots();
        if slots == saved || !intent.nodes.keys().any(|node| intent.is_confined(*node)) {
            problem.send_replace(None);
            continue;
        }
        let path = state_dir.join(FILE);
        let write = move || netd_config::write_atomic(&path, &serde_json::to_vec(&slots)?, 0o600).map(|()| slots);
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(slots)) => {
                saved = slots;
                problem.send_replace(None);
            }
            Ok(Err(e)) => {
                let message = format!(
                    "cannot write {FILE}, so a restart would lose the history of moved tasks: {e}; try: df {}",
                    state_dir.display()
                );
                if problem.send_replace(Some(message.clone())).is_none() {
                    tracing::warn!("{message}");
                }
                intents.mark_changed();
            }
            Err(_) => return,
        }
    }
}
