//! One writer on shared storage: `stop_when_cut_off_ms` (docs/design/volumes.md#fences).
//!
//! A node runs such a task only while a leader has recently confirmed its view. When the log takes the slot away, it
//! sets a fence, and no other node starts the slot until the fence is lifted.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{Intent, Name, NodeId, ServiceSpec, intent::Service, register::Writers, spec::Mode};

use crate::fault_injection::{self, Mutant};

/// Added to each fence, for the runner's timer and for SIGKILL to take effect.
const MARGIN: Duration = Duration::from_secs(1);

/// The entry of a service after the log's entry `revision`. `None`: it needs none.
pub(crate) fn follow(intent: &Intent, name: &Name, revision: u64) -> Option<Writers> {
    let mut writers = intent.register().writers.get(name).cloned().unwrap_or_default();
    let service = intent.services.get(name);
    let outlives_ms = service.map_or(0, |service| outlives_ms(service, writers.outlives_ms));
    let mut holders = BTreeMap::<NodeId, BTreeSet<u32>>::new();
    if outlives_ms == 0 && writers == Writers::default() {
        return None;
    }
    for (node, slots) in [&intent.placements, &intent.leaving]
        .into_iter()
        .filter_map(|map| map.get(name))
        .flatten()
    {
        holders.entry(*node).or_default().extend(slots.iter());
    }
    for (node, had) in &writers.holders {
        let lost = had - holders.get(node).unwrap_or(&BTreeSet::new());
        if !lost.is_empty() {
            let fence = writers.fences.entry(*node).or_default();
            fence.slots.extend(lost);
            fence.revision = revision;
            fence.outlives_ms = fence.outlives_ms.max(writers.outlives_ms);
        }
    }
    writers.holders = if outlives_ms > 0 { holders } else { BTreeMap::new() };
    writers.outlives_ms = outlives_ms;
    (writers != Writers::default()).then_some(writers)
}

/// Until an update is complete, a node may still go by the earlier times.
fn outlives_ms(service: &Service, so_far: u64) -> u64 {
    let spec = &service.spec;
    let cut_off = spec
        .fields
        .stop_when_cut_off_ms
        .filter(|_| spec.mode == Mode::Replicated);
    let now = cut_off.map_or(0, |ms| ms + spec.stop_grace_ms);
    match service.rollout.as_ref().is_some_and(|rollout| rollout.is_open()) {
        true => now.max(so_far),
        false => now,
    }
}

/// Another node that may still run this slot. A task that has not `begun` also waits for the slots that scaling or a
/// removal has taken away, since it may be their successor under another number.
pub fn rival(intent: &Intent, name: &Name, slot: u32, me: NodeId, begun: bool) -> Option<NodeId> {
    let writers = intent.register().writers.get(name)?;
    let is_gone = |slot: &u32| writers.holders.values().all(|held| !held.contains(slot));
    let fenced = writers
        .fences
        .iter()
        .filter(|(_, fence)| fence.slots.contains(&slot) || (!begun && fence.slots.iter().any(is_gone)));
    // A slot can return to a cut-off node that never stopped it. The node that it then leaves must not start it.
    let placed = intent.placements.get(name).filter(|_| !begun);
    let holding = intent
        .leaving
        .get(name)
        .into_iter()
        .chain(placed)
        .flatten()
        .filter(|(_, slots)| slots.contains(slot));
    fenced
        .map(|(node, _)| *node)
        .chain(holding.map(|(node, _)| *node))
        .find(|node| *node != me)
}

/// The slots whose leases this view renews, once a leader has confirmed it.
pub fn leased(intent: &Intent, me: NodeId) -> impl Iterator<Item = (&Name, &ServiceSpec, u32)> {
    intent.tasks_on(me).filter_map(move |(name, service, slot)| {
        let spec = service.template(slot).0;
        spec.fields.stop_when_cut_off_ms?;
        rival(intent, name, slot, me, true)
            .is_none()
            .then_some((name, spec, slot))
    })
}

/// Names one fence.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct FenceId {
    pub service: Name,
    pub node: NodeId,
    pub revision: u64,
}

/// This node's fences that it may lift: it has each slot back, or `runs` says that the task is gone.
pub fn stopped(intent: &Intent, me: NodeId, runs: impl Fn(&Name, u32) -> bool) -> Vec<FenceId> {
    let own = intent.register().writers.iter().filter_map(|(name, writers)| {
        let fence = writers.fences.get(&me)?;
        let is_over = |slot: &u32| intent.holds(name, me, *slot) || !runs(name, *slot);
        fence.slots.iter().all(is_over).then(|| FenceId {
            service: name.clone(),
            node: me,
            revision: fence.revision,
        })
    });
    own.collect()
}

/// When the leader first saw each fence. Drop it with the lead: a new leader waits the whole time again.
#[derive(Debug, Default)]
pub struct FenceTimers(BTreeMap<FenceId, Duration>);

impl FenceTimers {
    /// The fences whose tasks must have stopped by `now`, which must be read after `intent`.
    pub fn expired(&mut self, now: Duration, intent: &Intent) -> Vec<FenceId> {
        let known = std::mem::take(&mut self.0);
        let mut expired = Vec::new();
        for (name, writers) in &intent.register().writers {
            for (node, fence) in &writers.fences {
                let id = FenceId {
                    service: name.clone(),
                    node: *node,
                    revision: fence.revision,
                };
                let since = known.get(&id).copied().unwrap_or(now);
                // The node's clock may be 1 % slower.
                let wait = Duration::from_millis(fence.outlives_ms + fence.outlives_ms / 100) + MARGIN;
                if now >= since + wait || fault_injection::on(Mutant::LiftFenceEarly) {
                    expired.push(id.clone());
                }
                self.0.insert(id, since);
            }
        }
        expired
    }
}
