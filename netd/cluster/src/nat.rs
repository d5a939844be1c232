//! Admission rules for nodes behind NAT.
//!
//! Only the WireGuard tunnel reaches such a node ([`netd_gossip::nat`]). It must therefore be a worker, and the cluster
//! must stay encrypted.

use model::{
    ApiError, Code, Intent, NodeId,
    encryption::EncryptionPhase,
    fields::{Fields, NodeFields, ObjectPatch, Patch},
    intent::Role,
};

/// The patch that records a node as behind NAT.
pub fn mark_behind_nat(node: NodeId) -> ObjectPatch {
    let mut marked = NodeFields::default();
    marked.behind_nat = true;
    ObjectPatch::Node(node, Patch::between(&NodeFields::default(), &marked))
}

fn is_encrypted(fields: &Fields) -> bool {
    fields.cluster.encryption_phase == EncryptionPhase::On && fields.wants_encryption()
}

fn wrong_state_error(name: &str, message: String, hint: impl Into<String>) -> ApiError {
    ApiError::new(Code::Conflict, message, hint)
        .because("wrong_state")
        .about("node", name)
}

/// Refuses a join from behind NAT, unless the node is a worker and the cluster is encrypted.
pub fn check_join(fields: &Fields, name: &str, role: Role) -> Result<(), ApiError> {
    let (why, hint) = if role == Role::Manager {
        (
            "this is a manager's token, and every node must reach a manager",
            "netctl cluster token worker",
        )
    } else if is_encrypted(fields) {
        return Ok(());
    } else if fields.wants_encryption() {
        ("the cluster is still turning encryption on", "netctl status")
    } else {
        ("that needs an encrypted cluster", "netctl cluster update encryption=on")
    };
    Err(wrong_state_error(
        name,
        format!("{name} cannot join from behind NAT: {why}"),
        format!("on a manager: {hint}"),
    ))
}

/// Refuses to make a node behind NAT a manager.
pub fn check_promotion(intent: &Intent, id: NodeId) -> Result<(), ApiError> {
    let Some(node) = intent.nodes.get(&id) else {
        return Ok(());
    };
    if !intent.fields.is_behind_nat(id) {
        return Ok(());
    }

    let message = format!("{} is behind NAT, and every node must reach a manager", node.hostname);
    Err(wrong_state_error(
        &node.hostname,
        message,
        "promote a node that has open ports",
    ))
}

/// Refuses new `fields` under which a node behind NAT would be cut off.
pub(crate) fn check_fields(intent: &Intent, fields: &Fields) -> Result<(), ApiError> {
    for id in fields.nodes_behind_nat() {
        let Some(node) = intent.nodes.get(&id) else { continue };
        let name = &node.hostname;
        if !intent.fields.is_behind_nat(id) {
            check_join(fields, name, node.role)?;
        } else if !is_encrypted(fields) {
            let message = format!("{name} is behind NAT, and only the encrypted tunnel reaches it");
            return Err(wrong_state_error(name, message, "on that node: netctl cluster leave"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use EncryptionPhase::{Off, On, Send};

    use super::*;

    #[test]
    fn only_a_worker_of_an_encrypted_cluster_is_behind_nat() {
        for (node, wanted, phase, refusal) in [
            (2, true, On, None),
            (1, true, On, Some("a manager's token")),
            (2, true, Send, Some("still turning")),
            (2, false, On, Some("needs an encrypted cluster")),
            (2, false, Off, Some("needs an encrypted cluster")),
        ] {
            let mut intent = crate::testing::example_intent();
            intent.fields.cluster.encryption = wanted;
            intent.fields.cluster.encryption_phase = phase;
            let mut fields = intent.fields.clone();
            fields.apply(&mark_behind_nat(NodeId(node)));
            match (check_fields(&intent, &fields), refusal) {
                (Ok(()), None) => {}
                (Err(e), Some(text)) if e.message.contains(text) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}
