//! Keeps this node from falling back to an earlier phase after a restart.
//!
//! The saved intent may lack the last seconds, in which the leader has relied on this node's report.

use std::path::{Path, PathBuf};

use model::{Intent, encryption::EncryptionPhase};
use netd_agent::node_file::{self, EncryptionRecord};

pub(super) struct SavedPhase {
    state_dir: PathBuf,
    /// Exists while this node sends encrypted.
    record: Option<EncryptionRecord>,
}

impl SavedPhase {
    pub(super) fn open(state_dir: &Path) -> SavedPhase {
        SavedPhase {
            state_dir: state_dir.to_owned(),
            record: node_file::encryption(state_dir),
        }
    }

    /// The phase that this node entered after `intent`.
    pub(super) fn newer_than(&self, intent: &Intent) -> Option<EncryptionPhase> {
        let record = self.record.as_ref()?;
        (record.cluster == intent.cluster && record.revision > intent.revision).then_some(record.phase)
    }

    pub(super) fn save(&mut self, intent: &Intent) -> Result<(), String> {
        let phase = Some(intent.fields.cluster.encryption_phase).filter(|phase| phase.sends_encrypted());
        let saved = self.record.as_ref().map(|record| (record.phase, &record.cluster));
        if saved == phase.zip(Some(&intent.cluster)) || self.newer_than(intent).is_some() {
            return Ok(());
        }
        let record = phase.map(|phase| EncryptionRecord {
            cluster: intent.cluster.clone(),
            revision: intent.revision,
            phase,
        });
        node_file::save_encryption(&self.state_dir, record.clone()).map_err(|e| {
            format!(
                "cannot save the phase of encryption in {}: {e}; try: df -h",
                self.state_dir.display()
            )
        })?;
        self.record = record;
        Ok(())
    }
}
