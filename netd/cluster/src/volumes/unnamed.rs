//! The volumes that netd keeps for a slot (a service's replica) although the service gives them no name.
//!
//! They come from mounts without a source, and from the `VOLUME`s of an image. Once the log has recorded one, it counts
//! as a named volume of its slot, whatever the service's policy is.

use std::collections::BTreeMap;

use model::{
    Intent, Name, ServiceSpec,
    data_rules::MAX_SLOTS,
    register::UnnamedVolume,
    spec::Mode,
    task_data::{is_random_name, is_unnamed_volume, mount_at, normalize_target, slot_in_derived_name},
};
use serde::{Deserialize, Serialize};

use super::scope::{DataMount, stays_with_all};

/// Longest target that the log records, in bytes.
const MAX_TARGET: usize = 1024;

/// An unnamed volume of a task, as its node has reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnnamedUse {
    pub service: Name,
    pub slot: u32,
    /// The path at which the task mounts it.
    pub target: String,
    pub volume: String,
}

impl UnnamedUse {
    /// Whether the target is valid, and Docker or netd-run could have chosen the name. A node must not hand a task
    /// just any volume of the cluster.
    pub(crate) fn is_plausible(&self) -> bool {
        let is_derived = slot_in_derived_name(&self.service, &self.volume) == Some(&self.slot.to_string());
        // A target of one byte would be the root directory.
        let is_valid_target =
            (2..=MAX_TARGET).contains(&self.target.len()) && self.target == normalize_target(&self.target);
        is_valid_target && (is_derived || is_random_name(&self.volume))
    }
}

/// Whether the tasks may have unnamed volumes, and netd has the means to keep them.
pub fn can_keep_unnamed(spec: &ServiceSpec) -> bool {
    let may_have_some = spec.run().image.is_some() || spec.run().mounts.iter().any(is_unnamed_volume);
    may_have_some && spec.runner.is_none() && (spec.mode == Mode::Global || spec.replicas <= MAX_SLOTS)
}

/// Whether the service's policy asks for its unnamed volumes to be kept.
///
/// The cluster's setting leaves jobs out: a job that runs `psql` from a database's image has no use for its `VOLUME`.
pub fn keeps_unnamed(intent: &Intent, spec: &ServiceSpec) -> bool {
    stays_with_all(intent, spec) && (spec.job.is_none() || spec.volumes.is_some())
}

/// All unnamed volumes that the log has recorded for a slot, by target.
pub fn unnamed_of_slot<'a>(
    intent: &'a Intent,
    service: &Name,
    slot: u32,
) -> Option<&'a BTreeMap<String, UnnamedVolume>> {
    intent.fields.cluster.unnamed_volumes.get(service)?.get(&slot)
}

/// Whether a task of `spec` mounts a recorded unnamed volume in any slot.
pub fn has_unnamed(intent: &Intent, service: &Name, spec: &ServiceSpec) -> bool {
    let slots = intent.fields.cluster.unnamed_volumes.get(service);
    slots.is_some_and(|slots| {
        slots
            .keys()
            .any(|slot| mounted(intent, service, spec, *slot).next().is_some())
    })
}

/// The recorded unnamed volumes that a task of `spec` mounts in this slot, each with its target.
pub(super) fn mounted<'a>(
    intent: &'a Intent,
    service: &Name,
    spec: &'a ServiceSpec,
    slot: u32,
) -> impl Iterator<Item = (&'a String, DataMount)> + use<'a> {
    // Only netd-run mounts them, not a custom runner.
    let recorded = if spec.runner.is_none() {
        unnamed_of_slot(intent, service, slot)
    } else {
        None
    };
    recorded.into_iter().flatten().filter_map(move |(target, volume)| {
        let writes = match mount_at(&spec.run().mounts, target) {
            Some(mount) if is_unnamed_volume(mount) => !mount.read_only,
            None if volume.of_image && spec.run().image.is_some() => true,
            _ => return None,
        };
        let source = volume.name.clone();
        Some((target, DataMount { source, writes }))
    })
}
