//! Keeps this node from falling back to an earlier phase of encryption after a restart.
//!
//! The copy of the cluster's configuration (the intent) on disk may lack the last seconds. In those the node may have
//! reported that it sends encrypted, and the leader relies on that. So the phase is saved separately, and at once.

use std::path::{Path, PathBuf};

use model::{
    Intent,
    encryption::EncryptionPhase,
    problem::{Cause, Problem},
};
use netd_agent::node_file::{self, EncryptionRecord};

/// The phase of encryption that is recorded in the state directory.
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

    /// Returns the saved phase if it stems from a later revision than `intent`.
    pub(super) fn newer_than(&self, intent: &Intent) -> Option<EncryptionPhase> {
        let record = self.record.as_ref()?;
        (record.cluster == intent.cluster && record.revision > intent.revision).then_some(record.phase)
    }

    /// Records the phase of `intent` if it sends encrypted, and otherwise deletes the record. An outdated intent is
    /// ignored.
    pub(super) fn save(&mut self, intent: &Intent) -> Result<(), Problem> {
        let phase = intent.fields.cluster.encryption_phase;
        let needs_record = phase.sends_encrypted();
        let is_saved = match &self.record {
            Some(record) => needs_record && record.phase == phase && record.cluster == intent.cluster,
            None => !needs_record,
        };
        if is_saved || self.newer_than(intent).is_some() {
            return Ok(());
        }

        let record = needs_record.then(|| EncryptionRecord {
            cluster: intent.cluster.clone(),
            revision: intent.revision,
            phase,
        });
        node_file::save_encryption(&self.state_dir, record.clone()).map_err(|e| {
            Problem::new(
                format!(
                    "cannot save the phase of encryption in {}: {e}",
                    self.state_dir.display()
                ),
                "df -h",
            )
            .caused_by(Cause::Disk)
        })?;
        self.record = record;
        Ok(())
    }
}
