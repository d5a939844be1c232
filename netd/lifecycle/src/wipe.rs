//! Deletes this node's state of a cluster from the disk.

use std::sync::atomic::Ordering;

use model::ApiError;

use crate::{Daemon, intent_file, log_dir};

impl Daemon {
    /// Deletes a log without credentials, left by an interrupted init.
    pub(crate) fn wipe_log(&self) -> Result<(), ApiError> {
        log_dir::wipe_log(&self.config, &self.vault)
    }

    pub(crate) fn wipe_state(&self) -> Result<(), ApiError> {
        // There is no cluster to re-enter.
        self.restarting.store(false, Ordering::Release);
        let state = &self.config.node.state_dir;
        self.wipe_log()?;
        self.vault.wipe()?;
        for folder in [state.join("gossip"), self.watch_dir()] {
            match std::fs::remove_dir_all(folder) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(ApiError::internal("the state cannot be wiped", e));
                }
                _ => {}
            }
        }
        for name in [
            intent_file::SNAPSHOT,
            intent_file::CHANGES,
            netd_agent::ended_jobs::FILE,
            netd_agent::older_sharers::FILE,
            netd_agent::task_history_file::FILE,
            netd_manager::held_slots_file::FILE,
            "endpoints.json",
            "endpoint-extras",
            "node.json",
        ] {
            match std::fs::remove_file(state.join(name)) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(ApiError::internal("the state cannot be wiped", e));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
