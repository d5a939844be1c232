//! The leader's decisions about encryption between nodes.
//!
//! Turning WireGuard on or off goes through several [`EncryptionPhase`]s, of which neighbouring ones interoperate.
//! The leader advances by one phase when every node has reported the current one, so no two nodes are further than
//! one apart. It also records each node's public key in the Raft log.
//!
//! Public keys are in the log and not in gossip, so that they depend on no tunnel. To change its key, a node reports a
//! second one and keeps using the first. The node and its peers switch at the revision that records the second.

mod ports;
mod requirement;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use model::{
    Intent, NodeId,
    api::{EncryptionProgress, EncryptionWait},
    encryption::{EncryptionPhase, Registration},
    fields::{ObjectPatch, Patch},
    problem::{Cause, Problem},
    reasons::problem_lines,
};
use netd_util::shell::Word;
use serde::{Deserialize, Serialize};

pub(crate) use self::requirement::no_wireguard_error;
pub use self::{
    ports::{check_ports, turn_off_command},
    requirement::{check_join, encrypt_or_waive, is_waived, must_encrypt_before_move, outside_vpn},
};

/// Maximum characters of a node's own error text in a message.
const MAX_PROBLEM_CHARS: usize = 600;

/// What a node reports to the leader about its encryption.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EncryptionReport {
    /// The phase that the last pass of its reconciler applied to the kernel.
    pub phase: EncryptionPhase,
    /// The WireGuard port of that pass.
    pub port: u16,
    /// Its public key and MTU.
    pub registration: Option<Registration>,
    /// Why its WireGuard device does not work.
    #[serde(with = "problem_lines::optional_line")]
    pub device_problem: Option<Problem>,
    /// The first other failure of that pass.
    #[serde(with = "problem_lines::optional_line")]
    pub pass_problem: Option<Problem>,
    /// A peer that has not answered its probes.
    pub unreached: Option<NodeId>,
}

/// The reports of the nodes that are connected to the leader.
pub type Reports = BTreeMap<NodeId, EncryptionReport>;

/// Returns the current phase, and the nodes that hold up the next one.
pub fn progress(intent: &Intent, reports: &Reports) -> EncryptionProgress {
    let wanted = intent.fields.wants_encryption();
    let waits = intent.nodes.keys().filter_map(|&node| {
        let reason = reason_to_wait(intent, wanted, node, reports.get(&node))?;
        let device_fails = reports.get(&node).is_some_and(|report| {
            let is_current = report.phase == intent.fields.cluster.encryption_phase
                && report.port == intent.fields.encryption_port();
            is_current && report.device_problem.is_some()
        });
        Some(EncryptionWait {
            node,
            reason,
            device_fails,
        })
    });
    let mut waits_for: Vec<EncryptionWait> = waits.collect();

    // Causes come first: all others fail to reach a node that is away or has no device.
    waits_for.sort_by_key(|wait| {
        reports
            .get(&wait.node)
            .is_some_and(|report| report.device_problem.is_none())
    });
    EncryptionProgress {
        revision: intent.revision,
        wanted,
        phase: intent.fields.cluster.encryption_phase,
        waits_for,
    }
}

/// Explains why the next phase must wait for node `id`. Returns `None` if the node is ready for it.
fn reason_to_wait(
    intent: &Intent,
    wants_encryption: bool,
    id: NodeId,
    report: Option<&EncryptionReport>,
) -> Option<String> {
    let phase = intent.fields.cluster.encryption_phase;
    let port = intent.fields.encryption_port();
    let node = intent.nodes.get(&id)?;
    let name = &node.hostname;

    if phase == EncryptionPhase::Off {
        return None;
    }
    let is_dead = node.down && report.is_none();
    if is_dead && can_skip_dead_node(intent, wants_encryption, id) {
        return None;
    }

    let Some(report) = report else {
        return Some(format!(
            "{name} does not report to the leader; hint: start it, or if it is gone for good: netctl node rm {name}",
            name = Word(&name)
        ));
    };
    if report.phase != phase || report.port != port {
        return Some(format!("{name} has not reached the phase {phase}"));
    }

    let describe_problem = |problem: &Problem| format!("{name}: {problem:.MAX_PROBLEM_CHARS$}");
    if !wants_encryption {
        // The next phase sends through the plain devices. A node without WireGuard has nothing to lose by it.
        if phase == EncryptionPhase::Send && report.device_problem.is_none() {
            return report.pass_problem.as_ref().map(describe_problem);
        }
        return None;
    }
    if let Some(problem) = report.device_problem.as_ref().or(report.pass_problem.as_ref()) {
        return Some(describe_problem(problem));
    }

    let fields = intent.fields.node(id);
    let Some(offered) = report
        .registration
        .filter(|key| key.generation >= fields.key_generation)
    else {
        return Some(format!("{name} has not made its key yet"));
    };
    if fields.wireguard != Some(offered) {
        return Some(if is_key_taken(intent, id, &offered) {
            format!(
                "{name} has the key of another node; try: netctl node rekey {name}",
                name = Word(&name)
            )
        } else {
            format!("the key of {name} is not in the log yet")
        });
    }

    let peer = intent.nodes.get(&report.unreached?)?;
    Some(describe_unreached(name, &peer.hostname, port).to_string())
}

/// Whether a change of encryption need not wait for the dead node `id`, which will return in its last phase.
///
/// While encryption is being turned off, it returns with more encryption than the others, which is safe. While it is
/// being turned on, it would send plain packets. Once encryption is on, only a key that it owes is a reason to wait.
fn can_skip_dead_node(intent: &Intent, wants_encryption: bool, id: NodeId) -> bool {
    if !wants_encryption {
        return true;
    }
    let fields = intent.fields.node(id);
    let has_current_key = fields
        .wireguard
        .is_some_and(|key| key.generation >= fields.key_generation);
    intent.fields.cluster.encryption_phase == EncryptionPhase::On && has_current_key
}

/// The problem of a pair whose probes are lost.
pub fn describe_unreached(from: &str, to: &str, port: u16) -> Problem {
    Problem::new(
        format!("{from} gets no answer from {to} through WireGuard on {port}/udp"),
        "netctl doctor",
    )
    .caused_by(Cause::Encryption)
}

/// Whether another node has the offered key. WireGuard identifies peers by their keys, so a second holder would
/// take over the first one's packets.
fn is_key_taken(intent: &Intent, claimant: NodeId, offered: &Registration) -> bool {
    let mut others = intent.fields.nodes.iter().filter(|(id, _)| **id != claimant);
    others.any(|(_, fields)| fields.wireguard.is_some_and(|key| key.public_key == offered.public_key))
}

/// The patch that records a node's key and MTU, if one is due.
pub fn register_key(intent: &Intent, node: NodeId, report: &EncryptionReport) -> Option<ObjectPatch> {
    let before = intent.fields.node(node);
    let offered = report
        .registration
        .filter(|key| key.generation >= before.key_generation)?;
    if before.wireguard == Some(offered) || !intent.nodes.contains_key(&node) || is_key_taken(intent, node, &offered) {
        return None;
    }

    let mut after = before.clone();
    after.wireguard = Some(offered);
    Some(ObjectPatch::Node(node, Patch::between(&before, &after)))
}

/// The patch that begins the next phase, if that is due.
pub fn advance_phase(intent: &Intent, reports: &Reports) -> Option<ObjectPatch> {
    let next = intent.fields.next_encryption_phase()?;
    if !progress(intent, reports).waits_for.is_empty() {
        return None;
    }

    let before = &*intent.fields.cluster;
    let mut after = before.clone();
    after.encryption_phase = next;
    // Once on, encryption outlasts the network that asked for it.
    after.encryption |= next == EncryptionPhase::On;
    after.encryption_waived &= !after.encryption;
    Some(ObjectPatch::Cluster(Patch::between(before, &after)))
}
