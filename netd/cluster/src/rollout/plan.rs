//! Plans a rollout's next step from the status of its slots.

use std::time::Duration;

use model::{
    Name,
    intent::{Rollout, Service, SlotSet},
    spec::{FailureAction, Mode, Monitor, Order, RollingUpdate},
};

use super::{RolloutMemory, RolloutStep, SlotStatus, slot_watch::patience, stand_ins};
use crate::{
    fault_injection::{self, Mutant},
    placement::slots::union,
    state::{Command, RolloutEnd, SURGE_OF_NODE},
};

/// With `monitor_overlaps`, a batch is watched this long before the next. That still stops a task that fails at once.
const OVERLAP_AFTER: Duration = Duration::from_secs(1);

/// The update or rollback settings that apply.
fn rules<'a>(service: &'a Service, rollout: &Rollout) -> &'a RollingUpdate {
    match rollout.is_rollback() {
        true => &service.spec.rollback,
        false => &service.spec.update,
    }
}

pub(super) fn monitor(service: &Service, rollout: &Rollout) -> Monitor {
    let mut monitor = rules(service, rollout).monitor(rollout.is_rollback());
    if service.spec.monitor_overlaps {
        monitor.between = monitor.between.min(OVERLAP_AFTER);
    }
    monitor
}

pub(super) fn plan(
    memory: &mut RolloutMemory,
    now: Duration,
    name: &Name,
    service: &Service,
    rollout: &Rollout,
    slots: &[SlotStatus],
    step: &mut RolloutStep,
) {
    let rules = rules(service, rollout);
    let mut end = |end, message| {
        step.commands.push(Command::EndRollout {
            service: name.clone(),
            generation: service.generation,
            end,
            message,
        });
    };
    let main = || slots.iter().filter(|s| !s.surge);
    let asked = main().count();
    let failed = slots.iter().filter(|s| s.failed).count();
    if failed * 1000 > usize::from(rules.max_failure_permille) * asked.max(1) {
        let message = told(memory, asked);
        match rules.failure_action {
            FailureAction::Continue => {}
            FailureAction::Rollback if !rollout.is_rollback() => return end(RolloutEnd::RolledBack, message),
            FailureAction::Pause | FailureAction::Rollback => return end(RolloutEnd::Paused, message),
        }
    }
    // Tolerated failures do not block the rollout.
    let reached = || slots.iter().filter(|s| !s.pending && !s.failed);
    memory.tried |= reached().next().is_some() && reached().all(|s| s.tested);
    let brief = memory.tried || service.spec.monitor_overlaps;
    let passed = |s: &SlotStatus| if brief { s.settled } else { s.tested };
    let waiting = reached().filter(|s| !passed(s)).count();
    if main().all(|s| !s.pending && (s.tested || s.failed)) {
        let message = if memory.failed.is_empty() {
            String::new()
        } else {
            told(memory, asked)
        };
        return end(RolloutEnd::Completed, message);
    }
    step.next = timer(memory, now, service, monitor(service, rollout));
    if waiting > 0 {
        memory.idle_since = None;
    } else {
        memory.idle_since.get_or_insert(now);
    }
    let at_once = match rules.parallelism {
        0 => asked,
        n => usize::try_from(n).unwrap_or(usize::MAX),
    };
    // Stack files monitor for minutes, and expect no extra task meanwhile.
    let only_monitors = service.spec.monitor_overlaps && failed == 0 && main().all(|s| !s.pending && s.settled);
    let mut is_due = waiting == 0 || fault_injection::on(Mutant::RollAll);
    let due = memory.idle_since.unwrap_or(now) + Duration::from_millis(rules.delay_ms);
    if is_due && memory.began && now < due {
        step.next = Some(step.next.map_or(due, |at| at.min(due)));
        is_due = false;
    }
    let (batch, surge) = if only_monitors {
        (Vec::new(), SlotSet::default())
    } else if memory.differs_by_slot && rules.order == Order::StartFirst {
        stand_ins::advance(memory, slots, at_once, is_due)
    } else {
        let surge = surge(memory, service, rules, slots, at_once);
        let batch = is_due.then(|| next_batch(slots, service.spec.mode, rules, memory.no_room, at_once));
        (batch.unwrap_or_default(), surge)
    };
    if !batch.is_empty() || surge != rollout.surge {
        memory.began |= !batch.is_empty();
        step.commands.push(Command::Advance {
            service: name.clone(),
            generation: service.generation,
            slots: SlotSet::from_iter(batch),
            surge,
        });
    }
}

/// The slots to update now. Those that are not serving go first, since replacing them costs nothing.
fn next_batch(slots: &[SlotStatus], mode: Mode, rules: &RollingUpdate, no_room: bool, at_once: usize) -> Vec<u32> {
    let main = || slots.iter().filter(|s| !s.surge);
    // Only updated surge slots help, and not those that have failed for good.
    let helps = slots.iter().any(|s| s.surge && !s.pending && (s.ready || !s.failed));
    let tried = no_room || slots.iter().any(|s| s.surge && !s.pending);
    let start_first = rules.order == Order::StartFirst && (helps || !tried);
    if start_first && !helps {
        // All others wait for the surge slots first. An abandoned one of a node stays until the slots serve again.
        let is_bridged = mode == Mode::Global && slots.iter().any(|s| s.surge && s.ready);
        let idle = main().filter(|s| s.pending && s.alive && (s.ended || (is_bridged && !s.ready)));
        return idle.map(|s| s.slot).take(at_once).collect();
    }
    // Keep the desired number of tasks ready, minus tolerated failures.
    let needed = main().filter(|s| !s.failed).count();
    let mut spare = match start_first {
        true => slots.iter().filter(|s| s.ready).count().saturating_sub(needed),
        false => usize::MAX,
    };
    // Skip moving slots, which would be replaced on two nodes at once, and slots on dead nodes.
    let mut open: Vec<&SlotStatus> = main().filter(|s| s.pending && !s.leaving && s.alive).collect();
    open.sort_by_key(|s| (s.ready, s.slot));
    let mut batch = Vec::new();
    for s in open {
        if batch.len() == at_once {
            break;
        }
        if s.ready {
            match spare.checked_sub(1) {
                Some(left) => spare = left,
                None => continue,
            }
        }
        batch.push(s.slot);
    }
    batch
}

/// The surge slots that should exist now.
fn surge(
    memory: &mut RolloutMemory,
    service: &Service,
    rules: &RollingUpdate,
    slots: &[SlotStatus],
    at_once: usize,
) -> SlotSet {
    let open: Vec<u32> = slots
        .iter()
        .filter(|s| !s.surge && s.pending && !s.ended)
        // A global service's surge slot is bound to its node. One that is refused there would look like no room.
        .filter(|s| s.alive || service.spec.mode != Mode::Global)
        .map(|s| s.slot)
        .collect();
    let new = slots.iter().filter(|s| s.surge && !s.pending).count();
    let needed = slots.iter().filter(|s| !s.surge && !s.failed).count();
    let mut ready = slots.iter().filter(|s| s.ready).count();
    // Drop an abandoned rollout's surge slots as soon as they are not needed.
    let mut kept = Vec::new();
    for s in slots.iter().filter(|s| s.surge) {
        let useful = !s.pending || (s.ready && ready <= needed);
        match useful {
            true => kept.push(s.slot),
            false => ready -= usize::from(s.ready),
        }
    }
    let mut out = SlotSet::from_iter(kept);
    if rules.order == Order::StopFirst {
        return out;
    }
    let wanted = at_once.min(open.len());
    // A node has one number for its surge slot. A request while an abandoned rollout holds it would look like no room.
    let awaits_numbers = service.spec.mode == Mode::Global && slots.iter().any(|s| s.surge && s.pending);
    if new >= wanted || awaits_numbers {
        memory.asked = false;
        return out;
    }
    if std::mem::replace(&mut memory.asked, true) {
        // Not all surge slots fit, so continue with those that did.
        memory.no_room = true;
    }
    if memory.no_room {
        return out;
    }
    let more: Vec<u32> = match service.spec.mode {
        Mode::Global => {
            let of_node = open.iter().filter_map(|s| SURGE_OF_NODE.checked_add(*s));
            of_node.filter(|s| !out.contains(*s)).take(wanted - new).collect()
        }
        Mode::Replicated => {
            let used = slots
                .iter()
                .map(|s| s.slot)
                .filter(|slot| SlotSet::stands_for(*slot).is_none())
                .max()
                .unwrap_or(0)
                .max(service.spec.replicas);
            let free = (used.saturating_add(1)..u32::MAX).take(wanted - new);
            free.collect()
        }
    };
    out = union(&out, &SlotSet::from_iter(more));
    out
}

/// The earliest pending deadline.
fn timer(memory: &RolloutMemory, now: Duration, service: &Service, monitor: Monitor) -> Option<Duration> {
    let due = memory.watched.values().flat_map(|w| w.due(monitor));
    let moved = memory.moving.values().map(|at| *at + patience(service));
    due.chain(moved).filter(|at| *at > now).min()
}

/// Describes the failures for the user.
fn told(memory: &RolloutMemory, of: usize) -> String {
    const SHOWN: usize = 3;
    let mut text = format!("{} of {of} tasks failed: ", memory.failed.len());
    let shown: Vec<&str> = memory.failed.values().take(SHOWN).map(String::as_str).collect();
    text.push_str(&shown.join("; "));
    if memory.failed.len() > SHOWN {
        text.push_str("; and more");
    }
    text
}
