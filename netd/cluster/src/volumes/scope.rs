//! Volume policies, and the limits of what the cluster tracks about volumes.
//!
//! A policy says what a slot (a service's replica) does if the node with its data cannot run it. With `move` it
//! starts elsewhere without the data, and with `stay` it waits. `stay-all` also counts unnamed volumes and more bind
//! mounts as data. A service's own policy overrides the cluster's.

use model::{Intent, ServiceSpec, intent::Service, spec::VolumePolicy};

/// Maximum replicas of a service whose data is tracked. Unlike other placement, tracking costs time for each slot.
pub const MAX_SLOTS: u32 = 1000;

/// A mount in which a task keeps data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataMount {
    /// The name of a volume, or the path of a bind.
    pub source: String,
    /// The mount is not read-only.
    pub writes: bool,
}

/// Whether the policy in effect is `stay-all`, which is stored as `stay` and the flag `stay_all`.
pub fn stays_with_all(intent: &Intent, spec: &ServiceSpec) -> bool {
    match spec.fields.volumes {
        Some(_) => spec.fields.stay_all,
        None => intent.fields.cluster.stay_all,
    }
}

/// Whether the policy in effect is `stay` or `stay-all`.
pub fn stays(intent: &Intent, spec: &ServiceSpec) -> bool {
    spec.fields.volumes.or(intent.fields.cluster.volumes) == Some(VolumePolicy::Stay)
}

/// Whether a slot is the additional one of a start-first update. It has no data of its own.
pub fn is_surge(service: &Service, slot: u32) -> bool {
    service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.surge.contains(slot))
}

/// Returns the service's newest specification, and the older ones that some of its slots still run.
pub(crate) fn templates(service: &Service) -> impl Iterator<Item = &ServiceSpec> {
    let pending = service.rollout.iter().flat_map(|rollout| &rollout.pending);
    pending.map(|pending| &*pending.spec).chain([&service.spec])
}
