//! Floating addresses as users see them.

use std::net::IpAddr;

use model::{
    Intent, NodeId,
    api::{AddressNode, AddressState, AddressView, NodeHealth},
    reasons::Problem,
};

use super::{
    eligibility::Eligibility,
    peers::{has_address, rows},
};
use crate::{rows::Facts, view::forwards};

/// Nodes that a problem names.
const MAX_NAMED: usize = 3;

/// The holder that a node with these facts accepts.
pub fn holder(facts: &Facts, address: IpAddr) -> Option<NodeId> {
    let mut all = rows(facts, address);
    all.retain(|(id, row)| forwards(facts, *id) && has_address(row));
    all.iter().max_by_key(|(_, row)| row.term).map(|(id, _)| *id)
}

pub fn views(intent: &Intent, facts: &Facts) -> Vec<AddressView> {
    let all = intent.fields.cluster.addresses.keys();
    all.filter_map(|address| view(intent, facts, *address)).collect()
}

/// `None` if the cluster has no such address.
pub fn view(intent: &Intent, facts: &Facts, address: IpAddr) -> Option<AddressView> {
    let spec = intent.fields.cluster.addresses.get(&address)?;
    let eligibility = Eligibility::new(intent, spec);
    let holder = holder(facts, address);
    let nodes = rows(facts, address).into_iter().filter_map(|(id, row)| {
        let excluded = match facts.health.get(&id) {
            Some(NodeHealth::Down) => Some("it is down"),
            Some(NodeHealth::DaemonDown) if has_address(row) && holder != Some(id) => {
                Some("its netd is down, and it lost the address when it could no longer serve it")
            }
            Some(NodeHealth::DaemonDown) => Some("its netd is down"),
            _ => eligibility.obstacle(id),
        };
        let state = match excluded {
            Some(_) if holder != Some(id) => AddressState::Unable,
            // Its row follows new constraints a moment later.
            Some(_) if eligibility.of(id).is_none() => AddressState::Leaving,
            _ => row.state,
        };
        Some(AddressNode {
            id,
            hostname: intent.nodes.get(&id)?.hostname.clone(),
            mac: row.mac,
            state,
            why: excluded.map(str::to_owned).or_else(|| row.obstacle.clone()),
        })
    });
    let (mut holders, others): (Vec<_>, Vec<_>) = nodes.partition(|node| Some(node.id) == holder);
    Some(AddressView {
        address,
        constraints: spec.constraints.clone(),
        problem: holders
            .is_empty()
            .then(|| describe_vacancy(address, &others).to_string()),
        holder: holders.pop(),
        others,
    })
}

/// Explains why none of `nodes` holds the address.
pub fn describe_vacancy(address: IpAddr, nodes: &[AddressNode]) -> Problem {
    let mut nodes = Vec::from_iter(nodes);
    nodes.sort_by_key(|node| node.state != AddressState::Standby);
    let describe = |n: &&AddressNode| format!("{}: {}", n.hostname, n.why.as_deref().unwrap_or("it asks the link"));
    let mut reasons = Vec::from_iter(nodes.iter().take(MAX_NAMED).map(describe));
    if reasons.is_empty() {
        reasons.push("no node is on its link".to_owned());
    }
    Problem::new(
        format!("no node holds the address {address} ({})", reasons.join(", ")),
        format!("netctl address inspect {address}"),
    )
}
