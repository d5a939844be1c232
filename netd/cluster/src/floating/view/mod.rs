//! Describes floating addresses for the API: which node holds each, and why the others do not.
//!
//! The addresses come from the desired state (`intent`), and each node's part in the election from gossip (`facts`).

mod moved;

use std::net::IpAddr;

use model::{
    Intent,
    api::{AddressNode, AddressState, AddressView, NodeHealth},
    floating::AddressRow,
    problem::{Cause, Problem, Subject},
};
use netd_gossip::facts::Facts;

use super::{
    eligibility::{Eligibility, UNMET_CONSTRAINTS},
    moved::Rivals,
};
use crate::view::holders::{address_rows, has_address, holder};

/// Maximum nodes named in the message about an address without a holder.
const MAX_NAMED: usize = 3;

/// Describes all floating addresses of the cluster.
pub fn views(intent: &Intent, facts: &Facts) -> Vec<AddressView> {
    let all = intent.fields.cluster.addresses.keys();
    all.filter_map(|address| view(intent, facts, *address)).collect()
}

/// Describes one address. Returns `None` if the cluster has no such address.
pub fn view(intent: &Intent, facts: &Facts, address: IpAddr) -> Option<AddressView> {
    let spec = intent.fields.cluster.addresses.get(&address)?;
    let eligibility = Eligibility::new(intent, spec);
    let holder = holder(intent, facts, address);
    let mover = intent.fields.cluster.address_movers.get(&address);
    let rivals = Rivals::of(&intent.fields.cluster, address);

    let nodes = address_rows(facts, address).into_iter().filter_map(|(id, row)| {
        let health = facts.health.get(&id);
        let is_holder = holder == Some(id);
        let is_down = matches!(health, Some(NodeHealth::Down | NodeHealth::DaemonDown));
        let rival = rivals.occupant(id);
        let is_excluded = is_down || rival.is_some() || !eligibility.may_take(id);
        let violates_constraints = eligibility.availability(id).is_none();

        let state = if is_holder && violates_constraints {
            // The constraints have just changed, and the holder's own row will say so only a moment later.
            AddressState::Leaving
        } else if !is_holder && is_excluded {
            AddressState::Unable
        } else if !is_holder && mover.is_some() && has_address(row) {
            // The node is prepared, but the provider does not deliver to it.
            AddressState::Standby
        } else {
            row.state
        };
        let exclusion = describe_bad_health(health, row, is_holder).or_else(|| eligibility.obstacle(id));
        Some(AddressNode {
            id,
            hostname: intent.nodes.get(&id)?.hostname.clone(),
            mac: row.mac,
            state,
            why: exclusion
                .map(str::to_owned)
                .or_else(|| rival.map(|rival| format!("it has the translated address {rival}")))
                .or_else(|| row.obstacle.clone()),
        })
    });

    let (mut holders, others): (Vec<_>, Vec<_>) = nodes.partition(|node| Some(node.id) == holder);
    let mut view = AddressView {
        address,
        constraints: spec.constraints.clone(),
        problem: holders.is_empty().then(|| describe_vacancy(address, &others)),
        holder: holders.pop(),
        others,
        moved_by: None,
    };
    if let Some(mover) = mover {
        moved::complete_view(intent, facts, mover, &mut view);
    }
    view.problem = view.problem.map(|problem| {
        problem
            .about(Subject::Address { address })
            .caused_by(Cause::FloatingAddress)
    });
    Some(view)
}

/// Returns why a node in this health cannot take the address, or `None` if it can.
fn describe_bad_health(health: Option<&NodeHealth>, row: &AddressRow, is_holder: bool) -> Option<&'static str> {
    match health? {
        NodeHealth::Down => Some("it is down"),
        NodeHealth::DaemonDown if has_address(row) && !is_holder => {
            Some("its netd is down, and it lost the address when it could no longer serve it")
        }
        NodeHealth::DaemonDown => Some("its netd is down"),
        NodeHealth::Ready | NodeHealth::Unknown => None,
    }
}

/// Explains why none of `nodes` holds the address.
fn describe_vacancy(address: IpAddr, nodes: &[AddressNode]) -> Problem {
    let mut nodes = Vec::from_iter(nodes);
    // Only the first few are named, and the nodes that the constraints exclude explain the least.
    let is_excluded = |node: &AddressNode| node.why.as_deref() == Some(UNMET_CONSTRAINTS);
    nodes.sort_by_key(|node| (node.state != AddressState::Standby, is_excluded(node)));
    let describe = |node: &&AddressNode| {
        format!(
            "{}: {}",
            node.hostname,
            node.why.as_deref().unwrap_or("it asks the link")
        )
    };
    let mut reasons = Vec::from_iter(nodes.iter().take(MAX_NAMED).map(describe));
    if reasons.is_empty() {
        reasons.push("no node is on its link".to_owned());
    }
    Problem::new(
        format!("no node holds the address {address} ({})", reasons.join(", ")),
        format!("netctl address inspect {address}"),
    )
}
