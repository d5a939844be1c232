//! Volume policies, and the limits of what the cluster tracks about volumes.
//!
//! A policy says what a slot (a service's replica) does if the node with its data cannot run it. With `move` it
//! starts elsewhere without the data, and with `stay` it waits. A service's own policy overrides the cluster's.

use model::{Intent, ServiceSpec, data_rules::DataRules, intent::Service};

/// A mount in which a task keeps data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataMount {
    /// The name of a volume, or the path of a bind.
    pub source: String,
    /// The mount is not read-only.
    pub writes: bool,
}

/// Whether the service's slots wait for the node with their data.
pub fn stays(intent: &Intent, spec: &ServiceSpec) -> bool {
    DataRules::of(intent, spec) != DataRules::Move
}

/// Whether that data includes unnamed volumes and binds. It differs from [`stays`] only until the upgrade is finished.
pub fn stays_with_all(intent: &Intent, spec: &ServiceSpec) -> bool {
    DataRules::of(intent, spec).covers_all_data()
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
