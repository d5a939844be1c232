//! The checks of the cluster's floating addresses.

use cluster::floating;
use model::api::{AddressState, AddressView, Finding};
use netd_doctor::Check;
use netd_lifecycle::ClusterMember;

pub(super) fn examine(c: &ClusterMember) -> Vec<Finding> {
    let views = floating::views(&c.intent(), &c.facts());
    let failure = c.floating().failure().map(|text| Check::ADDRESS.problem(&text));
    views
        .iter()
        .filter_map(|view| examine_one(c, view))
        .chain(failure)
        .collect()
}

fn examine_one(c: &ClusterMember, view: &AddressView) -> Option<Finding> {
    let address = view.address;
    let inspect = format!("netctl address inspect {address}");
    if let Some(problem) = &view.problem {
        return Some(Check::ADDRESS.problem(problem));
    }
    if view.is_held_by(c.me) {
        return Some(if view.standbys().next().is_some() {
            Check::ADDRESS.ok(format!("this node holds the cluster's address {address}"))
        } else {
            Check::ADDRESS.warning(
                format!("no other node could take over the cluster's address {address}"),
                inspect,
            )
        });
    }
    let facts = c.facts();
    let mut rows = floating::rows(&facts, address).into_iter();
    let (_, row) = rows.find(|(id, row)| *id == c.me && row.state == AddressState::Unable)?;
    let reason = format!(
        "this node cannot take the cluster's address {address}: {}",
        row.obstacle.as_ref()?
    );
    Some(Check::ADDRESS.warning(reason, inspect))
}
