//! Plans the next step of a rolling update: end it, replace the next batch of slots, or wait.
//!
//! A *slot* is a numbered replica, and is *pending* while it has the old template. A start-first update adds
//! temporary *surge* slots beside the *regular* ones, so that the number of ready tasks does not drop.

use std::time::Duration;

use model::{
    Name,
    intent::{Rollout, Service, SlotSet, slots::union},
    spec::{FailureAction, Mode, Monitor, Order, RollingUpdate},
};
use netd_util::fault_injection::{self, Mutant};

use super::{RolloutMemory, RolloutStep, SlotStatus, slot_watch::readiness_timeout, stand_ins};
use crate::state::{Command, GLOBAL_SURGE_BASE, RolloutEnd};

/// With `monitor_overlaps`, a batch is watched this long before the next. That still stops a task that fails at once.
const OVERLAP_AFTER: Duration = Duration::from_secs(1);

/// The update or rollback settings that apply.
fn update_rules<'a>(service: &'a Service, rollout: &Rollout) -> &'a RollingUpdate {
    if rollout.is_rollback() {
        &service.spec.rollback
    } else {
        &service.spec.update
    }
}

/// Returns for how long a new task must stay ready before the next batch starts, and before the rollout ends.
pub(super) fn monitoring_periods(service: &Service, rollout: &Rollout) -> Monitor {
    let mut monitor = update_rules(service, rollout).monitor(rollout.is_rollback());
    if service.spec.monitor_overlaps {
        monitor.between = monitor.between.min(OVERLAP_AFTER);
    }
    monitor
}

fn regular_slots(slots: &[SlotStatus]) -> impl Iterator<Item = &SlotStatus> {
    slots.iter().filter(|status| !status.surge)
}

/// Adds the rollout's next command, if one is due, and its next deadline to `step`.
pub(super) fn plan(
    memory: &mut RolloutMemory,
    now: Duration,
    name: &Name,
    service: &Service,
    rollout: &Rollout,
    slots: &[SlotStatus],
    step: &mut RolloutStep,
) {
    let rules = update_rules(service, rollout);
    let replicas = regular_slots(slots).count();
    let failed = slots.iter().filter(|status| status.failed).count();
    if let Some(end) = end_by_failures(rules, rollout, failed, replicas) {
        let mut message = describe_failures(memory, replicas);
        // The end of a hold starts that task, but does not resume the update.
        if end == RolloutEnd::Paused && !rollout.is_rollback() && slots.iter().any(|status| status.is_held) {
            message.push_str("; unless you roll the update back, repeat it afterwards to finish it");
        }
        step.commands.push(end_command(name, service, end, message));
        return;
    }

    let has_batch_passed = check_updated_slots(memory, service, slots);
    if regular_slots(slots).all(|status| !status.pending && (status.tested || status.failed)) {
        let message = if memory.failed.is_empty() {
            String::new()
        } else {
            describe_failures(memory, replicas)
        };
        step.commands
            .push(end_command(name, service, RolloutEnd::Completed, message));
        return;
    }

    step.next = next_deadline(memory, now, service, monitoring_periods(service, rollout));
    let is_due = schedule_batch(memory, now, rules, has_batch_passed, step);

    let batch_size = match rules.parallelism {
        0 => replicas,
        limit => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    // Once all slots are updated, only the monitoring remains. Stack files set that to minutes, so the surge slots
    // are removed without waiting for it.
    let only_monitors = service.spec.monitor_overlaps
        && failed == 0
        && regular_slots(slots).all(|status| !status.pending && status.settled);
    let waiting = pending_slots_awaiting_data(slots);
    let (mut batch, surge) = if only_monitors {
        (Vec::new(), SlotSet::default())
    } else if rules.order == Order::StartFirst && !waiting.is_empty() {
        // No rule for data holds a surge slot. In place of these slots, it would serve on its image's empty volume.
        (if is_due { waiting } else { Vec::new() }, rollout.surge.clone())
    } else if memory.differs_by_slot && rules.order == Order::StartFirst {
        stand_ins::advance(memory, slots, batch_size, is_due)
    } else {
        let surge = plan_surge(memory, service, rules, slots, batch_size);
        let batch = if is_due {
            next_batch(slots, service.spec.mode, rules, memory.no_room, batch_size)
        } else {
            Vec::new()
        };
        (batch, surge)
    };
    if batch.is_empty() {
        batch = batch_out_of_turn(slots, &memory.slots_in_circle);
    }

    if !batch.is_empty() || surge != rollout.surge {
        memory.has_started_batch |= !batch.is_empty();
        step.commands.push(Command::Advance {
            service: name.clone(),
            generation: service.generation,
            slots: SlotSet::from_iter(batch),
            surge,
        });
    }
}

fn pending_slots_awaiting_data(slots: &[SlotStatus]) -> Vec<u32> {
    regular_slots(slots)
        .filter(|status| status.pending && status.alive && status.awaits_data)
        .map(|status| status.slot)
        .collect()
}

/// Returns whether the next batch may start. Records when the last one passed, and wakes the caller through `step`
/// when the delay between the two ends.
fn schedule_batch(
    memory: &mut RolloutMemory,
    now: Duration,
    rules: &RollingUpdate,
    has_batch_passed: bool,
    step: &mut RolloutStep,
) -> bool {
    if has_batch_passed {
        memory.idle_since.get_or_insert(now);
    } else {
        memory.idle_since = None;
        if !fault_injection::on(Mutant::RollAll) {
            return false;
        }
    }

    // The configured delay separates batches, so the first one does not wait for it.
    let delay_ends = memory.idle_since.unwrap_or(now) + Duration::from_millis(rules.delay_ms);
    if memory.has_started_batch && now < delay_ends {
        step.next = Some(step.next.map_or(delay_ends, |at| at.min(delay_ends)));
        return false;
    }
    true
}

/// Returns how the rollout ends if more slots have `failed` than its rules tolerate.
fn end_by_failures(rules: &RollingUpdate, rollout: &Rollout, failed: usize, replicas: usize) -> Option<RolloutEnd> {
    if failed * 1000 <= usize::from(rules.max_failure_permille) * replicas.max(1) {
        return None;
    }
    match rules.failure_action {
        FailureAction::Continue => None,
        FailureAction::Rollback if !rollout.is_rollback() => Some(RolloutEnd::RolledBack),
        FailureAction::Pause | FailureAction::Rollback => Some(RolloutEnd::Paused),
    }
}

fn end_command(name: &Name, service: &Service, end: RolloutEnd, message: String) -> Command {
    Command::EndRollout {
        service: name.clone(),
        generation: service.generation,
        end,
        message,
    }
}

/// Returns whether all updated slots have been ready long enough for the next batch.
///
/// The first batch must pass the full monitoring period, which `memory` records. Later ones need only the short one.
fn check_updated_slots(memory: &mut RolloutMemory, service: &Service, slots: &[SlotStatus]) -> bool {
    // Tolerated failures do not block the rollout.
    let updated: Vec<&SlotStatus> = slots
        .iter()
        .filter(|status| !status.pending && !status.failed)
        .collect();
    let are_all_tested = updated.iter().all(|status| status.tested);
    memory.first_batch_passed |= !updated.is_empty() && are_all_tested;

    if memory.first_batch_passed || service.spec.monitor_overlaps {
        updated.iter().all(|status| status.settled)
    } else {
        are_all_tested
    }
}

/// The slots to update now. Those that are not serving go first, since replacing them costs nothing.
///
/// Slots that [wait for data](SlotStatus::awaits_data) lead the batch, and may exceed `batch_size`.
fn next_batch(slots: &[SlotStatus], mode: Mode, rules: &RollingUpdate, no_room: bool, batch_size: usize) -> Vec<u32> {
    // Only updated surge slots help, and not those that have failed for good.
    let has_useful_surge = slots
        .iter()
        .any(|status| status.surge && !status.pending && (status.ready || !status.failed));
    let has_tried_surge = no_room || slots.iter().any(|status| status.surge && !status.pending);
    // If surge slots were tried in vain, the rollout goes on stop-first.
    let start_first = rules.order == Order::StartFirst && (has_useful_surge || !has_tried_surge);
    if start_first && !has_useful_surge {
        return batch_before_surge(slots, mode, batch_size);
    }

    // Keep the desired number of tasks ready, minus tolerated failures.
    let needed = regular_slots(slots).filter(|status| !status.failed).count();
    let mut spare = if start_first {
        slots
            .iter()
            .filter(|status| status.ready)
            .count()
            .saturating_sub(needed)
    } else {
        usize::MAX
    };

    // Skip moving slots, which would be replaced on two nodes at once, and slots on dead nodes.
    let mut candidates: Vec<&SlotStatus> = regular_slots(slots)
        .filter(|status| status.pending && !status.leaving && status.alive && !status.kept)
        .collect();
    candidates.sort_by_key(|status| (status.ready, !status.awaits_data, status.slot));

    let mut batch = Vec::new();
    for status in candidates {
        if batch.len() >= batch_size && !status.awaits_data {
            break;
        }
        if status.ready {
            match spare.checked_sub(1) {
                Some(left) => spare = left,
                None => continue,
            }
        }
        batch.push(status.slot);
    }
    batch
}

/// The slots to update although the last batch is not ready, because it cannot start until their old tasks have stopped.
fn batch_out_of_turn(slots: &[SlotStatus], in_circle: &SlotSet) -> Vec<u32> {
    if regular_slots(slots).all(|status| status.pending || status.ready) {
        return Vec::new();
    }
    regular_slots(slots)
        .filter(|status| status.pending && status.alive && !status.kept && in_circle.contains(status.slot))
        .map(|status| status.slot)
        .collect()
}

/// The slots that a start-first update replaces before it has a surge slot: normally only those that have ended.
///
/// A global service's surge slot from an abandoned rollout stays until the regular slots serve again, and blocks a
/// new one on its node. So the unready slots cannot wait either.
fn batch_before_surge(slots: &[SlotStatus], mode: Mode, batch_size: usize) -> Vec<u32> {
    let has_old_surge = mode == Mode::Global && slots.iter().any(|status| status.surge && status.ready);
    regular_slots(slots)
        .filter(|status| status.pending && status.alive && !status.kept)
        .filter(|status| status.ended || (has_old_surge && !status.ready))
        .map(|status| status.slot)
        .take(batch_size)
        .collect()
}

/// Returns the surge slots that should exist now, and records in `memory` whether it asks for new ones.
///
/// The state machine silently omits a surge slot that fits on no node. So one that is still missing at the next step
/// sets `memory.no_room` for the rest of the rollout, and none may be requested that could fail for another reason.
fn plan_surge(
    memory: &mut RolloutMemory,
    service: &Service,
    rules: &RollingUpdate,
    slots: &[SlotStatus],
    batch_size: usize,
) -> SlotSet {
    let kept = surge_to_keep(slots);
    if rules.order == Order::StopFirst {
        return kept;
    }

    let to_replace: Vec<u32> = regular_slots(slots)
        .filter(|status| status.pending && !status.ended && !status.kept)
        // A global service's surge slot is bound to its node. One that is refused there would look like no room.
        .filter(|status| status.alive || service.spec.mode != Mode::Global)
        .map(|status| status.slot)
        .collect();
    let existing = slots.iter().filter(|status| status.surge && !status.pending).count();
    let missing = batch_size.min(to_replace.len()).saturating_sub(existing);

    // A node has one number for its surge slot. A request while an abandoned rollout holds it would look like no room.
    let awaits_numbers = service.spec.mode == Mode::Global && slots.iter().any(|status| status.surge && status.pending);
    if missing == 0 || awaits_numbers {
        memory.surge_requested = false;
        return kept;
    }

    // Slots that are still missing after a request did not fit, so continue with those that did.
    memory.no_room |= memory.surge_requested;
    memory.surge_requested = true;
    if memory.no_room {
        return kept;
    }

    let added: Vec<u32> = match service.spec.mode {
        Mode::Global => to_replace
            .iter()
            .filter_map(|slot| GLOBAL_SURGE_BASE.checked_add(*slot))
            .filter(|slot| !kept.contains(*slot))
            .take(missing)
            .collect(),
        Mode::Replicated => {
            let highest = slots
                .iter()
                .map(|status| status.slot)
                .filter(|slot| SlotSet::stands_for(*slot).is_none())
                .fold(service.spec.replicas, u32::max);
            (highest.saturating_add(1)..u32::MAX).take(missing).collect()
        }
    };
    union(&kept, &SlotSet::from_iter(added))
}

/// Returns this rollout's surge slots, and those of an abandoned one while they make up for unready tasks.
fn surge_to_keep(slots: &[SlotStatus]) -> SlotSet {
    let needed = regular_slots(slots).filter(|status| !status.failed).count();
    let mut ready = slots.iter().filter(|status| status.ready).count();

    let mut kept = Vec::new();
    for status in slots.iter().filter(|status| status.surge) {
        if !status.pending || (status.ready && ready <= needed) {
            kept.push(status.slot);
        } else if status.ready {
            ready -= 1;
        }
    }
    SlotSet::from_iter(kept)
}

/// The earliest pending deadline.
fn next_deadline(memory: &RolloutMemory, now: Duration, service: &Service, monitor: Monitor) -> Option<Duration> {
    let deadlines = memory.watched.values().flat_map(|watch| watch.deadlines(monitor));
    let moved = memory.moving.values().map(|at| *at + readiness_timeout(service));
    deadlines.chain(moved).filter(|at| *at > now).min()
}

/// Describes the failures for the user.
fn describe_failures(memory: &RolloutMemory, replicas: usize) -> String {
    const SHOWN: usize = 3;
    let mut text = format!("{} of {replicas} tasks failed: ", memory.failed.len());
    let shown: Vec<&str> = memory.failed.values().take(SHOWN).map(String::as_str).collect();
    text.push_str(&shown.join("; "));
    if memory.failed.len() > SHOWN {
        text.push_str("; and more");
    }
    text
}
