//! The doctor's checks of floating addresses, which one node holds at a time while others stand by to take
//! over.

use cluster::floating;
use model::api::{AddressState, AddressView, Finding};
use netd_doctor::Check;
use netd_lifecycle::ClusterMember;

/// Reports on this node's part in each floating address.
pub(super) fn examine(member: &ClusterMember) -> Vec<Finding> {
    let views = floating::views(&member.intent(), &member.facts());
    views.iter().filter_map(|view| examine_address(member, view)).collect()
}

/// Checks one address. Returns `None` if it has no problem, and this node neither holds it nor is unable to.
fn examine_address(member: &ClusterMember, view: &AddressView) -> Option<Finding> {
    let address = view.address;
    let inspect = format!("netctl address inspect {address}");
    if let Some(problem) = &view.problem {
        return Some(Check::ADDRESS.problem(problem));
    }

    if view.is_held_by(member.me) {
        return Some(if view.standbys().next().is_some() {
            Check::ADDRESS.ok(format!("this node holds the cluster's address {address}"))
        } else {
            Check::ADDRESS.warning(
                format!("no other node could take over the cluster's address {address}"),
                inspect,
            )
        });
    }

    let facts = member.facts();
    let mut rows = floating::address_rows(&facts, address).into_iter();
    let (_, row) = rows.find(|(id, row)| *id == member.me && row.state == AddressState::Unable)?;
    let reason = format!(
        "this node cannot take the cluster's address {address}: {}",
        row.obstacle.as_ref()?
    );
    Some(Check::ADDRESS.warning(reason, inspect))
}
