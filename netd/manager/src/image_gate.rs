//! Holds a rolling update back until its nodes have the new image.
//!
//! A *pushed* image was uploaded to the cluster instead of a registry, so nodes cannot pull it. `images` in
//! `netd-leader` copies it to them, and publishes its progress as an [`ImageGate`]. The rollout loop reads that.

use std::collections::{BTreeMap, BTreeSet};

use cluster::rollout::SlotNode;
use model::{
    Intent, Name, NodeId,
    api::TaskState,
    intent::Service,
    problem::{Cause, Problem},
    pushed_image,
};

/// An entry for each service that is being updated to a pushed image.
pub type ImageGates = BTreeMap<Name, ImageGate>;

/// How far a service's image has been distributed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageGate {
    /// The version of the service that this gate describes: its `Service::changed` and its image.
    pub of: (u64, String),
    /// The nodes to which the update is going to move tasks.
    pub destinations: BTreeSet<NodeId>,
    /// The nodes that have the image.
    pub holders: BTreeSet<NodeId>,
    /// The nodes that cannot get the image now.
    pub failing: BTreeSet<NodeId>,
    /// Progress messages for the user.
    pub progress: Vec<String>,
}

impl ImageGate {
    fn find_awaited_destination(&self) -> Option<NodeId> {
        let mut lacking = self.destinations.difference(&self.holders);
        lacking.find(|node| !self.failing.contains(node)).copied()
    }

    /// Whether the update need not wait for this slot's node.
    fn admits(&self, slot: &SlotNode) -> bool {
        // A node that cannot get the image blocks the update only if that would stop a running task.
        let is_idle = slot.seen.as_ref().is_none_or(|task| task.state != TaskState::Running);
        self.holders.contains(&slot.node) || (is_idle && self.failing.contains(&slot.node))
    }
}

/// Returns why the service's update must wait for its image, or `None` if it may proceed.
pub(crate) fn obstacle(
    gate: Option<&ImageGate>,
    intent: &Intent,
    service: &Service,
    slots: &[SlotNode],
) -> Option<Problem> {
    if !service.rollout.as_ref()?.is_moving() {
        return None;
    }
    let image = pushed_image::of_spec(&service.spec)?;

    // A gate for an earlier version of the service says nothing about this image.
    let gate = gate.filter(|gate| {
        let (changed, gated_image) = &gate.of;
        *changed == service.changed && gated_image == image
    });
    let mut live_slots = slots.iter().filter(|slot| slot.alive && !slot.leaving);
    let lacking = match live_slots.find(|slot| gate.is_none_or(|gate| !gate.admits(slot))) {
        Some(slot) => slot.node,
        None => gate?.find_awaited_destination()?,
    };

    let mut text = format!(
        "the update waits until {} has the image",
        intent.nodes.get(&lacking)?.hostname
    );
    for line in gate.iter().flat_map(|gate| &gate.progress) {
        text += &format!("; {line}");
    }
    Some(Problem::from(text).caused_by(Cause::Image))
}
