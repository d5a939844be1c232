//! Checks the addresses that a confined worker names as its own.
//!
//! Traffic to a node's address ignores `--egress`. So a stolen worker could name a partner's address as that of its
//! tunnel, and other nodes would send to the partner from their own addresses, or past a VPN.
//!
//! The evidence is the source of the worker's connection to the leader, since a handshake of TLS needs the replies to
//! that address. Usually that is the address which the worker reports, and the log stores nothing more. Otherwise the
//! leader stores the source before the report, so that a new false claim never counts. A claim that was stored
//! unchecked counts until its worker has connected once.

use std::net::IpAddr;

use model::{
    Intent, NodeId,
    fields::{NodeFields, ObjectPatch, Patch},
    intent::{Machine, Role},
};

use crate::{
    state::Command,
    view::egress::{is_credible, users},
};

/// Returns the next command to store what a node reports about its machine, or `None` if the log has that already.
///
/// `source` is the address from which the report has come. The leader's own report has none.
pub fn record_machine(intent: &Intent, node: NodeId, reported: &Machine, source: Option<IpAddr>) -> Option<Command> {
    let stored = &intent.nodes.get(&node)?.machine;
    // Each stream begins with an empty report.
    let machine = if *reported == Machine::default() {
        stored
    } else {
        reported
    };
    let set_machine = (machine != stored).then(|| Command::SetMachine {
        node,
        machine: machine.clone(),
    });

    // Every worker is checked, since it may be confined later, while it is away.
    let is_checked = intent.nodes.get(&node)?.role == Role::Worker;
    let before = intent.fields.node(node);
    let mut after: NodeFields = before.clone();
    after.connects_from = source
        .map(|source| source.to_canonical())
        .filter(|source| machine.address.is_some_and(|claimed| claimed != *source) && is_checked);

    // The source is set before a false address enters the log, and cleared only after that has left it.
    let would_clear_too_early = after.connects_from.is_none() && set_machine.is_some();
    if after == before || would_clear_too_early {
        return set_machine;
    }

    Some(Command::SetFields {
        patch: ObjectPatch::Node(node, Patch::between(&before, &after)),
        command: None,
    })
}

/// Describes each data-path address that counts as outside, if any service has `--egress`.
///
/// A node behind NAT is left out, because other nodes do not reach its address anyway.
pub fn describe_unconfirmed(intent: &Intent) -> Vec<String> {
    if users(intent).next().is_none() {
        return Vec::new();
    }

    let mut lines = Vec::new();
    for (id, node) in intent.nodes.iter().filter(|(id, _)| !intent.fields.is_behind_nat(**id)) {
        if let Some(claimed) = node.machine.address
            && let Some(source) = intent.fields.node(*id).connects_from
            && !is_credible(intent, *id, claimed)
        {
            lines.push(format!(
                "the confined worker {} names {claimed} as its address but connects from {source}, so --egress treats {claimed} as outside",
                node.hostname
            ));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use model::api::CallerRole;
    use netd_gossip::{facts::Facts, testing::members};

    use super::*;
    use crate::view::egress::proven_node_addresses;

    const WORKER: NodeId = NodeId(2);
    const OWN: &str = "192.0.2.2";
    const PARTNER: &str = "203.0.113.9";

    /// Applies commands until the log has the report, and returns the state after each.
    fn report(intent: &mut Intent, address: &str, source: &str) -> Vec<Intent> {
        let machine = Machine {
            address: address.parse().ok(),
            ..Machine::default()
        };
        let mut states = Vec::new();
        while let Some(command) = record_machine(intent, WORKER, &machine, source.parse().ok()) {
            match command {
                Command::SetFields { patch, .. } => intent.fields.apply(&patch),
                Command::SetMachine { node, machine } => intent.nodes.get_mut(&node).unwrap().machine = machine,
                other => panic!("{other:?}"),
            }
            states.push(intent.clone());
        }
        states
    }

    fn cluster_with(access: CallerRole, in_row: &str) -> (Intent, Facts) {
        let (mut intent, facts) = members(&["192.0.2.1", in_row]);
        intent.fields.cluster.worker_access = Some(access);
        intent.nodes.get_mut(&WORKER).unwrap().role = Role::Worker;
        (intent, facts)
    }

    #[test]
    fn a_false_claim_counts_at_no_revision() {
        let (mut intent, _) = cluster_with(CallerRole::Read, OWN);
        for address in [OWN, PARTNER, "", OWN] {
            for state in report(&mut intent, address, OWN) {
                assert!(!is_credible(&state, WORKER, PARTNER.parse().unwrap()));
            }
        }
        assert_eq!(intent.fields.node(WORKER).connects_from, None);
    }

    #[test]
    fn only_the_address_from_which_a_confined_worker_connects_is_inside() {
        use CallerRole::{Operate, Read};

        for case @ (access, in_row, in_report, source, inside) in [
            (Read, OWN, OWN, OWN, &[OWN][..]),
            (Read, OWN, OWN, "::ffff:192.0.2.2", &[OWN]),
            (Read, PARTNER, OWN, OWN, &[OWN]),
            (Read, OWN, PARTNER, OWN, &[OWN]),
            // The source alone does not count, since it may be that of a router with NAT.
            (Read, PARTNER, PARTNER, OWN, &[]),
            (Operate, OWN, PARTNER, OWN, &[OWN, PARTNER]),
        ] {
            let (mut intent, facts) = cluster_with(access, in_row);
            report(&mut intent, in_report, source);

            let proven = proven_node_addresses(&intent, &facts);
            for address in [OWN, PARTNER] {
                assert_eq!(
                    proven.contains(&address.parse().unwrap()),
                    inside.contains(&address),
                    "{case:?}"
                );
            }
        }
    }
}
