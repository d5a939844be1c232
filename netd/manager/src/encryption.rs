//! Drives the switching of WireGuard encryption between nodes, on the leader.
//!
//! The cluster turns encryption on and off in phases. [`cluster::encryption`] decides from the nodes' reports when the
//! next phase may begin, and this module writes that to the log. The node monitor calls it in each round.

use cluster::{
    encryption::{self, Reports},
    state::{Command, State},
};
use model::{
    ApiError, Code, Intent, Vni,
    api::{EncryptionProgress, EncryptionWait},
    encryption::EncryptionPhase,
    intent::ObjectKey,
    reasons::problem_lines,
};

use crate::Manager;

/// How a failure of [`advance`] is named in `netctl status`.
pub(crate) const STEP: &str = "advance encryption";

/// Records the nodes' new WireGuard keys, then enters the next phase if the nodes are ready for it.
pub(crate) async fn advance(manager: &Manager, intent: &Intent) -> Result<(), ApiError> {
    if intent.fields.cluster.encryption_phase == EncryptionPhase::Off && !intent.fields.wants_encryption() {
        return Ok(());
    }

    let reports = manager.encryption_reports();
    for (node, report) in &reports {
        let patch = encryption::register_key(&manager.store.with(State::intent), *node, report);
        if let Some(patch) = patch {
            manager.propose(Command::SetFields { patch, command: None }).await?;
        }
    }

    let (intent, tag) = manager
        .store
        .with(|state| (state.intent(), state.tag(&ObjectKey::Cluster)));
    if let Some(patch) = encryption::advance_phase(&intent, &reports) {
        // The tag stops a step that arrives after a user or another leader has decided otherwise.
        let command = Box::new(Command::SetFields { patch, command: None });
        manager
            .propose(Command::IfMatch {
                tags: Vec::from_iter(tag),
                command,
            })
            .await?;
        let phase = manager.store.with(State::intent).fields.cluster.encryption_phase;
        tracing::info!(%phase, "encryption entered a phase");
    }
    Ok(())
}

impl Manager {
    /// Reports the current phase, and what keeps it from ending.
    pub fn encryption_progress(&self) -> EncryptionProgress {
        let intent = self.store.with(State::intent);
        let mut progress = encryption::progress(&intent, &self.encryption_reports());
        if let Some(failure) = self.failed_steps.get_for(STEP) {
            let wait = EncryptionWait {
                node: self.node.me,
                reason: failure.to_string(),
                device_fails: false,
            };
            progress.waits_for.insert(0, wait);
        }
        progress
    }

    /// Refuses to give out addresses of a network that waits for encryption, so that no endpoint can start on it.
    pub(crate) fn check_encrypted(&self, vni: Vni) -> Result<(), ApiError> {
        let intent = self.store.with(State::intent);
        // The asking node may have a newer view than a manager that has just been elected.
        let Some((name, _)) = intent.network_by_vni(vni) else {
            let message = format!("there is no network with VNI {vni}");
            return Err(ApiError::new(Code::NotFound, message, "netctl network ls"));
        };
        if !intent.fields.awaits_encryption(name) {
            return Ok(());
        }

        let mut message = format!("network {name} waits for encryption between nodes");
        if let Some(wait) = self.encryption_progress().waits_for.first() {
            message += &format!(": {}", problem_lines::decode_line(&wait.reason).message);
        }
        Err(ApiError::new(Code::Conflict, message, "netctl status")
            .because("wrong_state")
            .about("network", name))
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
