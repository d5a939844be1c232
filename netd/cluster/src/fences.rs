//! Keeps two tasks of one slot (a service's replica) from writing to shared storage at once.
//!
//! This applies to services that set `stop_when_cut_off_ms`. A node runs such a task only under a *lease*: a leader
//! must have recently confirmed that its view is current. When the Raft log takes the slot away, it sets a *fence*,
//! and no other node starts the slot until the old node reports the task's end, or its lease must have run out.
//! See docs/design/volumes.md#fences.
//!
//! A service that stays with its data and writes to shared storage has fences without a lease too. Nothing stops its
//! task on a node that is cut off, so such a fence lasts until the node reports, or is removed. It holds back a service's
//! only replica. Several replicas share their files anyway, unless `volumes::replica_files` finds them to be a database.
//!
//! A new task also waits for fenced slots that the service no longer has, since it may be their successor under another
//! number. A change of the lease's length or of the stop grace replaces the tasks, and fences use the longer time until
//! that update is complete. A task from before the service had a lease runs without one. A lease gives a global
//! service no fences, because its slots never change nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_rules::DataRules,
    data_sharing::{device_of, written_mounts},
    intent::Service,
    register::{UNLIMITED_MS, Writers},
    spec::Mode,
};
use netd_util::fault_injection::{self, Mutant};

use crate::volumes::{
    self,
    replica_files::{is_recorded, next_turns},
};

/// Added to each fence, for the runner's timer and for SIGKILL to take effect.
const MARGIN: Duration = Duration::from_secs(1);

/// Recomputes which nodes hold a service's slots after the log entry `revision`, and fences the slots that a node
/// has lost. Returns `None` if there is nothing to record for the service.
pub(crate) fn update_writers(intent: &Intent, name: &Name, revision: u64) -> Option<Writers> {
    let mut writers = intent.register().writers.get(name).cloned().unwrap_or_default();
    let service = intent.services.get(name);
    let outlives_ms = service.map_or(0, |service| max_survival_ms(intent, name, service, writers.outlives_ms));
    if outlives_ms == 0 && writers == Writers::default() {
        return None;
    }

    let mut holders = BTreeMap::<NodeId, BTreeSet<u32>>::new();
    let placed = intent.placements.get(name).into_iter().flatten();
    let leaving = intent.leaving.get(name).into_iter().flatten();
    for (node, slots) in placed.chain(leaving) {
        holders.entry(*node).or_default().extend(slots.iter());
    }

    for (node, previous_slots) in &writers.holders {
        let lost = previous_slots - holders.get(node).unwrap_or(&BTreeSet::new());
        if !lost.is_empty() {
            let fence = writers.fences.entry(*node).or_default();
            fence.slots.extend(lost);
            fence.revision = revision;
            fence.outlives_ms = fence.outlives_ms.max(writers.outlives_ms);
        }
    }

    let may_move = service.is_some_and(|service| !volumes::stays(intent, &service.spec));
    writers
        .fences
        .retain(|node, fence| fence.outlives_ms != UNLIMITED_MS || (intent.nodes.contains_key(node) && !may_move));

    // The log forgets the mounts of a removed service.
    if writers.fences.is_empty() {
        writers.sources.clear();
    }
    if let Some(service) = service.filter(|_| outlives_ms == UNLIMITED_MS) {
        for mount in volumes::templates(service).flat_map(|spec| written_mounts(spec.run())) {
            writers.sources.insert(mount.source.clone());
            writers.sources.extend(device_of(&mount.driver_options));
        }
    }

    writers.holders = if outlives_ms > 0 { holders } else { BTreeMap::new() };
    writers.outlives_ms = outlives_ms;
    writers.turns = next_turns(intent, name, &writers, revision);
    (writers != Writers::default()).then_some(writers)
}

/// Returns for how long a task may keep running after its node is cut off, or 0 if the service needs no fences.
fn max_survival_ms(intent: &Intent, name: &Name, service: &Service, previous_ms: u64) -> u64 {
    let spec = &service.spec;
    let stays = DataRules::is_stay_in_finished_cluster(intent, spec) && is_recorded(spec);
    let current_ms = match spec.stop_when_cut_off_ms {
        Some(lease_ms) if spec.mode == Mode::Replicated => lease_ms + spec.stop_grace_ms,
        _ if stays && volumes::writes_to_shared_storage(intent, name, service) => UNLIMITED_MS,
        _ => 0,
    };

    // Until an update is complete, a node may still go by the earlier times.
    let is_updating = service.rollout.as_ref().is_some_and(|rollout| rollout.is_open());
    if is_updating && (stays || previous_ms != UNLIMITED_MS) {
        current_ms.max(previous_ms)
    } else {
        current_ms
    }
}

/// Whether the service has fences and only one replica, which must therefore end before its successor starts.
pub(crate) fn is_only_writer(intent: &Intent, name: &Name) -> bool {
    let writers = intent.register().writers.get(name);
    let spec = intent.services.get(name).map(|service| &service.spec);
    writers.is_some_and(|writers| writers.outlives_ms > 0)
        && spec.is_some_and(|spec| spec.mode == Mode::Replicated && spec.replicas == 1)
}

/// Returns a node other than `me` that may still run this slot. `has_begun` says whether the local task runs already.
pub fn conflicting_writer(intent: &Intent, name: &Name, slot: u32, me: NodeId, has_begun: bool) -> Option<NodeId> {
    let writers = intent.register().writers.get(name)?;

    let must_wait = |outlives_ms: u64| outlives_ms != UNLIMITED_MS || (!has_begun && is_only_writer(intent, name));

    // A new task also waits for the slots that scaling or a removal has taken away, since it may be their successor
    // under another number.
    let is_removed = |slot: &u32| writers.holders.values().all(|slots| !slots.contains(slot));
    for (node, fence) in &writers.fences {
        let blocks_slot = fence.slots.contains(&slot) || (!has_begun && fence.slots.iter().any(is_removed));
        if blocks_slot && *node != me && must_wait(fence.outlives_ms) {
            return Some(*node);
        }
    }
    if writers.outlives_ms == 0 || !must_wait(writers.outlives_ms) {
        return None;
    }

    // A slot can return to a cut-off node that never stopped it. The node that it then leaves must not start it.
    let placed = if has_begun { None } else { intent.placements.get(name) };
    let mut holders = intent.leaving.get(name).into_iter().chain(placed).flatten();
    let (node, _) = holders.find(|(node, slots)| **node != me && slots.contains(slot))?;
    Some(*node)
}

/// Returns the service, specification and slot of each lease that `me` renews once a leader has confirmed `intent`.
pub fn leased_slots(intent: &Intent, me: NodeId) -> impl Iterator<Item = (&Name, &ServiceSpec, u32)> {
    intent.tasks_on(me).filter_map(move |(name, service, slot)| {
        let (spec, _) = service.template(slot);
        // A lease concerns a running task, so the further waits of a new one do not apply.
        let has_begun = true;
        if spec.stop_when_cut_off_ms.is_none() || conflicting_writer(intent, name, slot, me, has_begun).is_some() {
            return None;
        }
        Some((name, spec, slot))
    })
}

/// Identifies one fence. The revision keeps a late request from lifting a newer fence.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct FenceId {
    pub service: Name,
    pub node: NodeId,
    pub revision: u64,
}

/// Returns the fences on `me` that it may lift, because each of their slots is back or no longer `is_running`.
pub fn liftable_fences(intent: &Intent, me: NodeId, is_running: impl Fn(&Name, u32) -> bool) -> Vec<FenceId> {
    let mut liftable = Vec::new();
    for (name, writers) in &intent.register().writers {
        let Some(fence) = writers.fences.get(&me) else { continue };
        if fence
            .slots
            .iter()
            .all(|slot| intent.holds(name, me, *slot) || !is_running(name, *slot))
        {
            liftable.push(FenceId {
                service: name.clone(),
                node: me,
                revision: fence.revision,
            });
        }
    }
    liftable
}

/// When the leader first saw each fence. Drop it on losing leadership: a new leader waits the whole time again.
#[derive(Debug, Default)]
pub struct FenceTimers(BTreeMap<FenceId, Duration>);

impl FenceTimers {
    /// The fences whose tasks must have stopped by `now`, which must be read after `intent`.
    pub fn expired(&mut self, now: Duration, intent: &Intent) -> Vec<FenceId> {
        let first_seen = std::mem::take(&mut self.0);
        let mut expired = Vec::new();
        for (name, writers) in &intent.register().writers {
            for (node, fence) in writers
                .fences
                .iter()
                .filter(|(_, fence)| fence.outlives_ms != UNLIMITED_MS)
            {
                let id = FenceId {
                    service: name.clone(),
                    node: *node,
                    revision: fence.revision,
                };

                let since = first_seen.get(&id).copied().unwrap_or(now);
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
