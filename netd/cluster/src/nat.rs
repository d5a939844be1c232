//! Addressing and admission rules for nodes behind NAT.
//!
//! Only the WireGuard tunnel reaches such a node. It must therefore be a worker, and the cluster must stay
//! encrypted. Its private address may not be unique, so other nodes refer to it by a placeholder address.
//!
//! # Gossip and streams
//!
//! While the cluster has a node behind NAT, every netd also listens for gossip in WireGuard's namespace. A pair of
//! nodes uses that way if either of them is behind NAT. The stream to the managers stays outside, so that keys arrive
//! without a tunnel. The kernel refuses connections in that namespace while netd is down, so a dead daemon still
//! differs from a dead host.
//!
//! The node behind NAT begins each session, and keeps it alive. Its peers learn its address from its packets. Two nodes
//! behind NAT try each other's private addresses, in case they share a network.
//!
//! # Unreached pairs
//!
//! The reconciler's pings through WireGuard become `Facts.unreached`, which balancing and names follow. Routes stay,
//! because the two nodes do not change their verdicts at the same moment.
//!
//! Gossip's datagrams for an unreached peer pass a random member with open ports. SWIM's own indirect probes would
//! mostly choose helpers behind other NATs. No ping can confirm a death behind another NAT, so such a node shows as
//! `unknown` there until the log marks it down.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use model::{
    ApiError, Code, Intent, NodeId,
    encryption::EncryptionPhase,
    fields::{Fields, NodeFields, ObjectPatch, Patch},
    intent::Role,
    problem::{Cause, Problem},
};

/// Whether either node is behind NAT, so that their gossip and their streams must run inside the tunnel.
pub fn is_either_behind_nat(intent: &Intent, a: NodeId, b: NodeId) -> bool {
    intent.fields.is_behind_nat(a) || intent.fields.is_behind_nat(b)
}

/// Whether both nodes are behind NAT. They then reach each other only if they share a private network.
pub fn are_both_behind_nat(intent: &Intent, a: NodeId, b: NodeId) -> bool {
    intent.fields.is_behind_nat(a) && intent.fields.is_behind_nat(b)
}

/// Returns the placeholder address of a node: its id in 0.0.0.0/8, to which no packet is ever sent.
pub fn placeholder_address(node: NodeId) -> IpAddr {
    Ipv4Addr::from(node.0 as u32 & 0x00ff_ffff).into()
}

/// Returns the placeholder that tells the sender to reach the gossip port of `node` through the tunnel.
pub fn tunnel_address(node: NodeId) -> SocketAddr {
    SocketAddr::new(placeholder_address(node), 0)
}

/// The inverse of [`tunnel_address`].
pub fn tunnel_peer(address: SocketAddr) -> Option<NodeId> {
    let IpAddr::V4(ip) = address.ip() else { return None };
    let node = NodeId(u32::from(ip).into());
    (tunnel_address(node) == address).then_some(node)
}

/// Where `me` reaches the gossip of `node`.
pub fn gossip_address(intent: &Intent, me: NodeId, node: NodeId, advertised: SocketAddr) -> SocketAddr {
    if is_either_behind_nat(intent, me, node) {
        tunnel_address(node)
    } else {
        advertised
    }
}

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

/// The problem of two nodes behind NAT whose probes are lost.
pub fn describe_unreachable_pair(from: &str, to: &str) -> Problem {
    Problem::new(
        format!("{from} does not reach {to}, and uses none of its tasks: both are behind NAT"),
        "run the tasks that both need on a node with open ports",
    )
    .caused_by(Cause::Nat)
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

    #[test]
    fn no_address_of_a_host_leads_into_the_tunnel() {
        assert_eq!(tunnel_peer(tunnel_address(NodeId(70_000))), Some(NodeId(70_000)));
        for address in ["10.0.0.2:0", "0.0.0.2:7946", "[::2]:0"] {
            assert_eq!(tunnel_peer(address.parse().unwrap()), None);
        }
    }
}
