//! A network that requires encryption, beside workers of release 0.2.
//!
//! They ignore the network's field, but can make no endpoint without addresses from the leader.

use model::{
    Intent, NodeId, Release,
    api::EncryptionWait,
    encryption::EncryptionPhase,
    fields::{NetworkFields, ObjectPatch, Patch},
};

use crate::{rows::Facts, state::Command, view::node_row};

/// Whether the command creates an encrypted network, and sets no other field.
pub fn only_requires_encryption(command: &Command) -> bool {
    match command {
        Command::IfMatch { command, .. } | Command::Annotated { command, .. } => only_requires_encryption(command),
        Command::SetFields {
            patch: ObjectPatch::Network(_, patch),
            command: Some(inner),
        } => {
            let mut fields = NetworkFields::default();
            fields.encrypted = true;
            matches!(**inner, Command::CreateNetwork { .. })
                && *patch == Patch::between(&NetworkFields::default(), &fields)
        }
        _ => false,
    }
}

/// The nodes that keep a switch from beginning. They would miss its phases and keys, also after their upgrade.
pub fn waits_for(intent: &Intent, facts: &Facts) -> Vec<EncryptionWait> {
    if intent.fields.cluster.encryption_phase != EncryptionPhase::Off || !intent.fields.wants_encryption() {
        return Vec::new();
    }
    let wait = |node: NodeId, name: &str| {
        let reason = match node_row(facts, node).map(|row| &row.version) {
            Some(version) if Release::read(version) >= Some(Release(0, 3)) => return None,
            Some(version) => {
                format!("{name} runs netd {version:.40}, which cannot encrypt; hint: upgrade netd on {name}")
            }
            None => format!("{name} has not told its release; hint: start it, or remove it: netctl node rm {name}"),
        };
        Some(EncryptionWait { node, reason })
    };
    intent
        .nodes
        .iter()
        .filter_map(|(id, node)| wait(*id, &node.hostname))
        .collect()
}
