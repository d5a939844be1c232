//! The doctor's check `workers`, which warns if workers are less confined than the setting `worker-access` says.

use model::{
    api::{CallerRole, Finding},
    intent::Role,
};
use netd_doctor::{Check, assign_to_node};
use netd_lifecycle::ClusterMember;

use crate::forward::worker_access;

const FIX: &str = "on a manager: netctl cluster update worker-access=read";

pub(super) async fn examine(member: &ClusterMember) -> Vec<Finding> {
    let intent = member.intent();
    let setting_applies = intent
        .nodes
        .iter()
        .any(|(id, node)| node.role == Role::Worker && intent.fields.node(*id).access.is_none());

    let finding = if intent.confines_workers() || !setting_applies {
        Check::WORKERS.ok("each worker is confined to its tasks, or was given its own access")
    } else {
        match worker_access::read_cluster_cap(member).await {
            Some(CallerRole::Read) => Check::WORKERS.warning(
                "worker-access=read was set while a node ran an older release, so a worker can still take any name",
                FIX,
            ),
            Some(role) => Check::WORKERS.ok(format!("workers have the access {}, as the setting says", role.name())),
            None => Check::WORKERS.skipped("no manager is reached", "netctl cluster members"),
        }
    };
    assign_to_node(vec![finding], &member.hostname, Some(member.me))
}
