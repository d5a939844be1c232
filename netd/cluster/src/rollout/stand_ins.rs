//! Start-first updates of services whose tasks differ by slot, as with the volume `data-{{.Task.Slot}}`.
//!
//! An ordinary surge slot would serve clients from an empty volume. So each slot gets a stand-in with its identity,
//! which stays until the slot's new task is ready.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, ServiceSpec,
    intent::{ObjectKey, SlotSet},
    spec::{FileKind, Mode},
};

use super::{RolloutMemory, SlotStatus};

/// Whether a service from Docker's API may have its slot in a template.
pub fn differs_by_slot(intent: &Intent, spec: &ServiceSpec) -> bool {
    let run = spec.run();
    let of_mounts = run.mounts.iter().flat_map(|m| {
        let options = m.labels.values().chain(m.driver_options.values());
        options.chain([&m.source, &m.target])
    });
    let mut settings = spec.env.values().chain(&spec.hostname).chain(of_mounts);
    let names_slot = |text: &String| text.contains("{{") && text.contains(".Slot");
    // The intent lacks their content.
    let mut files = [(FileKind::Secret, &run.secrets), (FileKind::Config, &run.configs)]
        .into_iter()
        .flat_map(|(kind, all)| all.iter().map(move |file| ObjectKey::File(kind, file.source.clone())));
    spec.follows_swarm()
        && spec.mode == Mode::Replicated
        && (settings.any(names_slot) || files.any(|key| intent.record(&key).template))
}

/// Returns the slots to update now, and the surge slots. `is_due`: the next batch may begin.
pub(super) fn advance(
    memory: &mut RolloutMemory,
    slots: &[SlotStatus],
    at_once: usize,
    is_due: bool,
) -> (Vec<u32>, SlotSet) {
    let by_slot: BTreeMap<u32, &SlotStatus> = slots.iter().map(|s| (s.slot, s)).collect();
    let all_ready = slots.iter().all(|s| s.surge || s.ready);
    let is_needed = |extra: &&SlotStatus| match SlotSet::stands_for(extra.slot).map(|own| by_slot.get(&own)) {
        // An abandoned rollout has left these two kinds.
        None => extra.ready && !all_ready,
        Some(Some(own)) if extra.pending => extra.ready && !own.ready,
        Some(Some(own)) => own.pending || !(own.settled || own.failed),
        Some(None) => false,
    };
    let mut surge: BTreeSet<u32> = slots
        .iter()
        .filter(|s| s.surge)
        .filter(is_needed)
        .map(|s| s.slot)
        .collect();
    let stand_in = |own: &SlotStatus| by_slot.get(&own.slot.saturating_add(SlotSet::STAND_INS));
    let mut open: Vec<_> = slots
        .iter()
        .filter(|s| !s.surge && s.pending && !s.leaving && s.alive)
        .collect();
    open.sort_by_key(|own| (stand_in(own).is_none(), own.ready, own.slot));
    open.truncate(at_once);
    let has_begun = open.iter().any(|own| stand_in(own).is_some_and(|extra| !extra.pending));
    let asked = std::mem::take(&mut memory.asked_stand_ins);
    let mut batch = Vec::new();
    for own in open {
        match stand_in(own) {
            Some(extra) if !extra.pending => batch.extend(memory.idle_since.map(|_| own.slot)),
            _ if has_begun || !is_due => {}
            _ if !own.ready => batch.push(own.slot),
            // Its number is free after this step.
            Some(_) => {}
            // No node had room for it.
            None if asked.contains(&own.slot) => batch.push(own.slot),
            None => {
                surge.insert(own.slot.saturating_add(SlotSet::STAND_INS));
                memory.asked_stand_ins.insert(own.slot);
            }
        }
    }
    (batch, SlotSet::from_iter(surge))
}
