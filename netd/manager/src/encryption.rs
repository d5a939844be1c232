//! The leader records the nodes' WireGuard keys, and moves the phase of encryption.

use cluster::{
    encryption::{self, Reports},
    state::{Command, State},
};
use model::{ApiError, Intent, api::EncryptionProgress, encryption::EncryptionPhase, intent::ObjectKey};

use crate::Manager;

/// The field that asks for encryption has passed the gate of releases, so these commands need none.
pub(crate) async fn advance(m: &Manager, intent: &Intent) -> Result<(), ApiError> {
    if intent.fields.cluster.encryption_phase == EncryptionPhase::Off && !intent.fields.wants_encryption() {
        return Ok(());
    }
    let reports = m.encryption_reports();
    for (node, report) in &reports {
        let patch = encryption::register(&m.store.with(State::intent), *node, report);
        if let Some(patch) = patch {
            m.propose(Command::SetFields { patch, command: None }).await?;
        }
    }
    let (intent, tag) = m.store.with(|state| (state.intent(), state.tag(&ObjectKey::Cluster)));
    if let Some(patch) = encryption::advance(&intent, &reports) {
        // The tag stops a step that arrives after a user or another leader has decided otherwise.
        let command = Box::new(Command::SetFields { patch, command: None });
        m.propose(Command::IfMatch {
            tags: Vec::from_iter(tag),
            command,
        })
        .await?;
        let phase = m.store.with(State::intent).fields.cluster.encryption_phase;
        tracing::info!(%phase, "encryption entered a phase");
    }
    Ok(())
}

impl Manager {
    pub fn encryption_progress(&self) -> EncryptionProgress {
        encryption::progress(&self.store.with(State::intent), &self.encryption_reports())
    }

    fn encryption_reports(&self) -> Reports {
        let connected = self
            .dispatcher
            .snapshot()
            .into_iter()
            .filter(|(_, received)| received.connected);
        connected
            .map(|(node, received)| (node, received.report.encryption.clone().unwrap_or_default()))
            .collect()
    }
}
