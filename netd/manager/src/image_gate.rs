//! Holds an update back until its nodes have its pushed image. `images` in `netd-leader` makes the copies.

use std::collections::{BTreeMap, BTreeSet};

use cluster::rollout::SlotNode;
use model::{Intent, Name, NodeId, api::TaskState, intent::Service, pushed_image};

/// An entry for each service that is being updated to a pushed image.
pub type ImageGates = BTreeMap<Name, ImageGate>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageGate {
    /// The service's `changed` and its image, when the nodes were asked.
    pub of: (u64, String),
    pub holders: BTreeSet<NodeId>,
    /// The nodes that cannot get the image now.
    pub failing: BTreeSet<NodeId>,
    /// For people.
    pub progress: Vec<String>,
}

/// Why the update must wait.
pub(crate) fn obstacle(
    gate: Option<&ImageGate>,
    intent: &Intent,
    service: &Service,
    slots: &[SlotNode],
) -> Option<String> {
    service.rollout.as_ref().filter(|rollout| rollout.is_moving())?;
    let image = pushed_image::of_spec(&service.spec)?;
    let gate = gate.filter(|gate| gate.of.0 == service.changed && gate.of.1 == image);
    let lacking = slots.iter().filter(|slot| slot.alive && !slot.leaving).find(|slot| {
        // Where no task runs, none can be lost.
        let is_idle = slot.seen.as_ref().is_none_or(|task| task.state != TaskState::Running);
        !gate.is_some_and(|gate| gate.holders.contains(&slot.node) || (is_idle && gate.failing.contains(&slot.node)))
    })?;
    let mut text = format!(
        "the update waits until {} has the image",
        intent.nodes.get(&lacking.node)?.hostname
    );
    for line in gate.iter().flat_map(|gate| &gate.progress) {
        text += &format!("; {line}");
    }
    Some(text)
}
