//! Deletes this node's state of a cluster from the disk.

use std::{fs, io, sync::atomic::Ordering};

use model::ApiError;

use crate::{Daemon, HTTPS_LOG_DIR, intent_file, log_dir};

impl Daemon {
    /// Deletes the Raft log and its key, such as those that an interrupted init has left.
    pub(crate) fn wipe_log(&self) -> Result<(), ApiError> {
        log_dir::wipe_log(&self.config, &self.vault)
    }

    /// Deletes the log, the node's identity and its saved state of the cluster.
    pub(crate) fn wipe_state(&self) -> Result<(), ApiError> {
        // There is no cluster to re-enter.
        self.restarting.store(false, Ordering::Release);
        let state = &self.config.node.state_dir;
        self.wipe_log()?;
        self.vault.wipe()?;

        for folder in [state.join("gossip"), state.join(HTTPS_LOG_DIR), self.watch_dir()] {
            check_removed(fs::remove_dir_all(folder))?;
        }
        for name in [
            intent_file::SNAPSHOT,
            intent_file::CHANGES,
            netd_agent::ended_jobs::FILE,
            netd_agent::older_sharers::FILE,
            netd_agent::task_history_file::FILE,
            netd_manager::absent_nodes::FILE,
            netd_manager::held_slots_file::FILE,
            "endpoints.json",
            "endpoint-extras",
            "node.json",
        ] {
            check_removed(fs::remove_file(state.join(name)))?;
        }
        Ok(())
    }
}

/// Converts the result of a removal. A path that did not exist counts as removed.
fn check_removed(result: io::Result<()>) -> Result<(), ApiError> {
    match result {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(ApiError::internal("the state cannot be wiped", e)),
        _ => Ok(()),
    }
}
