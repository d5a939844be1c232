//! The check `workers`: what root on a worker can do to the other nodes.

use model::{
    api::{CallerRole, Finding},
    intent::Role,
};
use netd_doctor::{Check, assign};
use netd_lifecycle::ClusterMember;

use crate::forward::worker_access;

const FIX: &str = "on a manager: netctl cluster update worker-access=read";

pub(super) async fn examine(c: &ClusterMember) -> Vec<Finding> {
    let intent = c.intent();
    let has_followers = intent
        .nodes
        .iter()
        .any(|(id, node)| node.role == Role::Worker && intent.fields.node(*id).access.is_none());
    let finding = if intent.confines_workers() || !has_followers {
        Check::WORKERS.ok("each worker is confined to its tasks, or was given its own access")
    } else {
        match worker_access::read(c).await {
            Some(CallerRole::Read) => Check::WORKERS.warning(
                "worker-access=read was set while a node ran an older release, so a worker can still take any name",
                FIX,
            ),
            Some(role) => Check::WORKERS.warning(
                format!(
                    "worker-access is {}, so root on a worker can run commands as root on all nodes",
                    role.name()
                ),
                FIX,
            ),
            None => Check::WORKERS.skipped("no manager is reached", "netctl cluster members"),
        }
    };
    assign(vec![finding], &c.hostname, Some(c.me))
}
