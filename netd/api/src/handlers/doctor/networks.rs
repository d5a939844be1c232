//! The check `networks`: how full they are.

use cluster::addresses::{grow_hint, usage};
use model::api::Finding;
use netd_doctor::{Check, assign};
use netd_lifecycle::ClusterMember;

pub(super) fn examine(c: &ClusterMember) -> Vec<Finding> {
    let intent = c.intent();
    let mut findings = vec![Check::NETWORKS.ok("each network has over 10 % of its addresses free")];
    for (name, usage) in usage(&intent, &c.facts(), |name| !intent.fields.is_removed(name)) {
        let reason = format!("the network {name} uses {} of {} addresses", usage.used, usage.capacity);
        if usage.used == usage.capacity {
            findings.push(Check::NETWORKS.failed(reason, grow_hint(name)));
        } else if usage.is_nearly_full() {
            findings.push(Check::NETWORKS.warning(reason, grow_hint(name)));
        }
    }
    assign(findings, &c.hostname, Some(c.me))
}
