//! Which slots and which data the register follows, and under which policy.

use model::{Intent, ServiceSpec, intent::Service, spec::VolumePolicy};

/// Most replicas of a service whose data the log follows. That costs time for each slot, unlike other placement.
pub const MAX_SLOTS: u32 = 1000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataMount {
    /// The name of a volume, or the path of a bind.
    pub source: String,
    pub writes: bool,
}

/// Whether the policy in effect is `stay-all`.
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
