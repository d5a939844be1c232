//! The doctor's check `networks`, which finds networks that are running out of addresses.

use cluster::addresses::{grow_hint, usage};
use model::api::Finding;
use netd_doctor::{Check, assign_to_node};
use netd_lifecycle::ClusterMember;

/// Reports a failure for each full network, and a warning for each nearly full one.
pub(super) fn examine(member: &ClusterMember) -> Vec<Finding> {
    let intent = member.intent();
    let mut findings = vec![Check::NETWORKS.ok("each network has over 10 % of its addresses free")];

    for (name, usage) in usage(&intent, &member.facts(), |name| !intent.fields.is_removed(name)) {
        let reason = format!("the network {name} uses {} of {} addresses", usage.used, usage.capacity);
        if usage.used == usage.capacity {
            findings.push(Check::NETWORKS.failed(reason, grow_hint(name)));
        } else if usage.is_nearly_full() {
            findings.push(Check::NETWORKS.warning(reason, grow_hint(name)));
        }
    }

    assign_to_node(findings, &member.hostname, Some(member.me))
}
