//! Start-first updates of services whose tasks differ by slot, as with the volume `data-{{.Task.Slot}}`.
//!
//! A slot is a numbered replica. A start-first update normally adds *surge* slots with new numbers, which here would
//! serve clients from an empty volume. So each slot gets a *stand-in*: a surge slot with the identity of the regular
//! one, which stays until that slot's new task is ready.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, ServiceSpec,
    intent::{ObjectKey, SlotSet},
    spec::{FileKind, Mode},
};

use super::{RolloutMemory, SlotStatus};

/// Whether the tasks of a Swarm-style service may differ by slot, because a template can refer to `.Slot`.
pub fn differs_by_slot(intent: &Intent, spec: &ServiceSpec) -> bool {
    if !spec.follows_swarm() || spec.mode != Mode::Replicated {
        return false;
    }

    let run = spec.run();
    let mount_settings = run.mounts.iter().flat_map(|mount| {
        let options = mount.labels.values().chain(mount.driver_options.values());
        options.chain([&mount.source, &mount.target])
    });
    let mut settings = spec.env.values().chain(&spec.hostname).chain(mount_settings);
    if settings.any(|text| text.contains("{{") && text.contains(".Slot")) {
        return true;
    }

    // The intent lacks the content of secrets and configs, so any templated one counts.
    let secrets = run
        .secrets
        .iter()
        .map(|file| ObjectKey::File(FileKind::Secret, file.source.clone()));
    let configs = run
        .configs
        .iter()
        .map(|file| ObjectKey::File(FileKind::Config, file.source.clone()));
    secrets.chain(configs).any(|key| intent.record(&key).template)
}

/// Returns the slots to update now, and the surge slots that should exist. `is_due` says that a new batch may begin.
pub(super) fn advance(
    memory: &mut RolloutMemory,
    slots: &[SlotStatus],
    batch_size: usize,
    is_due: bool,
) -> (Vec<u32>, SlotSet) {
    let by_slot: BTreeMap<u32, &SlotStatus> = slots.iter().map(|status| (status.slot, status)).collect();
    let all_ready = slots.iter().all(|status| status.surge || status.ready);
    let mut surge: BTreeSet<u32> = slots
        .iter()
        .filter(|status| status.surge && is_still_needed(status, &by_slot, all_ready))
        .map(|status| status.slot)
        .collect();

    // Slots that have their stand-in come first, then those that do not serve.
    let stand_in_of = |regular: &SlotStatus| by_slot.get(&stand_in_number(regular.slot));
    let mut candidates: Vec<_> = slots
        .iter()
        .filter(|status| !status.surge && status.pending && !status.leaving && status.alive && !status.kept)
        .collect();
    candidates.sort_by_key(|regular| (stand_in_of(regular).is_none(), regular.ready, regular.slot));
    candidates.truncate(batch_size);

    let has_batch_begun = candidates
        .iter()
        .any(|regular| stand_in_of(regular).is_some_and(|stand_in| !stand_in.pending));
    let requested = std::mem::take(&mut memory.asked_stand_ins);
    let mut batch = Vec::new();
    for regular in candidates {
        match stand_in_of(regular) {
            Some(stand_in) if !stand_in.pending => {
                // The rollout is idle once all updated slots, including this stand-in, are past their monitoring.
                if memory.idle_since.is_some() {
                    batch.push(regular.slot);
                }
            }
            _ if has_batch_begun || !is_due => {}
            // A slot that does not serve needs no stand-in.
            _ if !regular.ready => batch.push(regular.slot),
            // This stand-in is from an abandoned rollout. Its number is free after this step.
            Some(_) => {}
            // No node had room for the stand-in, so the slot is replaced without one.
            None if requested.contains(&regular.slot) => batch.push(regular.slot),
            None => {
                surge.insert(stand_in_number(regular.slot));
                memory.asked_stand_ins.insert(regular.slot);
            }
        }
    }
    (batch, SlotSet::from_iter(surge))
}

fn stand_in_number(slot: u32) -> u32 {
    slot.saturating_add(SlotSet::STAND_INS)
}

/// Whether a surge slot must stay. One from an abandoned rollout stays only while it covers for an unready slot.
fn is_still_needed(surge: &SlotStatus, by_slot: &BTreeMap<u32, &SlotStatus>, all_ready: bool) -> bool {
    let Some(regular_slot) = SlotSet::stands_for(surge.slot) else {
        // An ordinary surge slot, which only an abandoned rollout can have left.
        return surge.ready && !all_ready;
    };
    let Some(regular) = by_slot.get(&regular_slot) else {
        return false;
    };

    let is_abandoned = surge.pending;
    if is_abandoned {
        surge.ready && !regular.ready
    } else {
        let is_replacement_done = regular.settled || regular.failed;
        regular.pending || !is_replacement_done
    }
}
