//! Names the recorded files that replicas go on without. These notes make no command fail.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use model::{Intent, Name, NodeId, api::LeftBehind, is_pre_start_job, replica_files::FilesState};

use super::{Entry, all_entries, stack_of, task_mounts};
use crate::volumes::{contains_slot, find_copy, is_bind};

/// The service, slot and node of the task beside which a note appears.
type TaskPlace<'a> = (&'a Name, u32, NodeId);

/// Returns a note for all files that no replica mounts although their service or stack runs, and for those that have
/// been replaced or released under a running replica.
pub(in crate::volumes) fn abandoned_files(intent: &Intent) -> Vec<LeftBehind> {
    let (mounted, unmounted): (Vec<_>, Vec<_>) = all_entries(intent).partition(|entry| entry.is_mounted(intent));

    let mut notes = Vec::new();
    let mut users_of_paths = BTreeMap::new();
    for entry in &mounted {
        let place = (&entry.replica.service, entry.replica.slot, entry.files.node);
        users_of_paths.entry(succession_key(entry)).or_insert(place);
        notes.extend(describe_mounted(intent, entry).map(|message| note(place, message)));
    }

    let tasks_of_stacks = LazyCell::new(|| find_tasks_of_stacks(intent));
    let files_of_steps = LazyCell::new(|| find_files_of_steps(intent));
    let (abandoned, others): (Vec<_>, Vec<_>) = unmounted.into_iter().partition(|entry| is_abandoned(intent, entry));
    let awaited = others.iter().filter(|entry| will_be_mounted_again(intent, entry));
    let awaited = BTreeSet::from_iter(awaited.map(Entry::location));
    let mut accounted_for = BTreeSet::from_iter(mounted.iter().map(Entry::location));
    for entry in &abandoned {
        // The files of a removed service are not left behind if another service is about to mount them. A replica that
        // still exists may have started empty, so its note stays until a task really mounts them.
        let is_taken_over = entry.service(intent).is_none()
            && (awaited.contains(&entry.location())
                || files_of_steps.contains(&(entry.files.node, entry.files.source.clone())));
        if is_taken_over {
            continue;
        }

        let successor = users_of_paths.get(&succession_key(entry)).copied();
        if let Some(place) = find_task_of_service(intent, entry)
            .or(successor)
            .or_else(|| tasks_of_stacks.get(entry.replica.stack.as_str()).copied())
            && accounted_for.insert(entry.location())
        {
            notes.push(note(place, describe_unmounted(intent, entry)));
        }
    }
    notes
}

/// Returns what a successor has in common with `entry`: its stack and path, and outside stacks also its source.
fn succession_key<'a>(entry: &Entry<'a>) -> (&'a str, &'a str, Option<&'a str>) {
    let Entry { replica, files } = *entry;
    let source = replica.stack.is_empty().then_some(files.source.as_str());
    (&replica.stack, &files.target, source)
}

fn note((service, slot, node): TaskPlace<'_>, message: String) -> LeftBehind {
    LeftBehind {
        service: service.clone(),
        slot,
        node,
        message,
        accepted: true,
    }
}

/// Whether unmounted files deserve a note.
fn is_abandoned(intent: &Intent, entry: &Entry<'_>) -> bool {
    let Entry { replica, files } = entry;
    if !matches!(
        files.state,
        FilesState::Current | FilesState::Orphaned | FilesState::Left
    ) {
        return false;
    }
    if !entry.is_specified(intent) {
        return true;
    }

    // The register has its own notice for a volume that a replica has left on another node. It takes a copy
    // that lists another replica as still in use, and says nothing, even if scaling has removed that replica.
    let is_in_register = !is_bind(&files.source)
        && find_copy(intent, &files.source, files.node).is_some_and(|copy| match copy.users.get(&replica.service) {
            Some(users) => users.iter().eq([&replica.slot]),
            None => contains_slot(&copy.left_by, &replica.service, replica.slot),
        });
    // A replica that waits, or that scaling has removed, returns to its files, but not to those that it has left.
    let mut placed = intent.placements.get(&replica.service).into_iter().flatten();
    !is_in_register && (files.state == FilesState::Left || placed.any(|(_, slots)| slots.contains(replica.slot)))
}

/// Whether the entry's replica only waits or is scaled away, and will return to these files.
fn will_be_mounted_again(intent: &Intent, entry: &Entry<'_>) -> bool {
    let replica = entry.replica;
    let mut placed = intent.placements.get(&replica.service).into_iter().flatten();
    let is_placed = placed.any(|(_, slots)| slots.contains(replica.slot));
    entry.files.state == FilesState::Current && !is_placed && entry.is_specified(intent)
}

/// Returns the node and source of each mount that a step of `pre_start` has. Jobs have no entries in the record.
fn find_files_of_steps(intent: &Intent) -> BTreeSet<(NodeId, String)> {
    let mut files = BTreeSet::new();
    for (name, service) in &intent.services {
        if !is_pre_start_job(&service.spec.labels) {
            continue;
        }
        for (node, slots) in intent.placements.get(name).into_iter().flatten() {
            let mounts = slots
                .iter()
                .flat_map(|slot| task_mounts(intent, name, service, slot, *node));
            files.extend(mounts.map(|mount| (*node, mount.source)));
        }
    }
    files
}

/// Finds the task of the entry's replica, or else another one of its service.
fn find_task_of_service<'a>(intent: &Intent, entry: &Entry<'a>) -> Option<TaskPlace<'a>> {
    let replica = entry.replica;
    let placed = intent.placements.get(&replica.service)?;
    if let Some((node, _)) = placed.iter().find(|(_, slots)| slots.contains(replica.slot)) {
        return Some((&replica.service, replica.slot, *node));
    }

    let (node, slots) = placed.iter().next()?;
    Some((&replica.service, slots.iter().next()?, *node))
}

/// Finds one task of each stack. A successor that has changed both its name and its path is known by nothing else.
fn find_tasks_of_stacks(intent: &Intent) -> BTreeMap<&str, TaskPlace<'_>> {
    let tasks = intent.placements.iter().filter_map(|(name, placed)| {
        let stack = stack_of(&intent.services.get(name)?.spec);
        let (node, slots) = placed.iter().next()?;
        (!stack.is_empty()).then_some((stack, (name, slots.iter().next()?, *node)))
    });
    tasks.collect()
}

fn describe_mounted(intent: &Intent, entry: &Entry<'_>) -> Option<String> {
    let Entry { replica, files } = entry;
    if files.state != FilesState::Released && !files.was_replaced {
        return None;
    }

    let task = format!("{}.{}", replica.service, replica.slot);
    let place = format!("{} on {}", files.source, entry.hostname(intent));
    Some(if files.was_replaced {
        format!(
            "{place} is a new directory, so {task} may have started without its files; put them back if you need them; \
             to end this note: {}",
            entry.release_command(intent)
        )
    } else {
        format!("the files in {place} are released, so the next task of {task} may start without them")
    })
}

fn describe_unmounted(intent: &Intent, entry: &Entry<'_>) -> String {
    let Entry { replica, files } = entry;

    // While rule 2 holds an update, the old task goes on writing to these files.
    let is_held = files.state == FilesState::Current
        && entry.service(intent).is_some()
        && intent.holds(&replica.service, files.node, replica.slot);
    let (had, are) = if is_held { ("has", "would be") } else { ("had", "are") };
    format!(
        "the files that {}.{} {had} at {} {are} left behind in {} on {}; \
         mount or copy them; once they are copied or obsolete: {}",
        replica.service,
        replica.slot,
        files.target,
        files.source,
        entry.hostname(intent),
        entry.release_command(intent)
    )
}
