//! Finds the data that a task keeps in unnamed volumes and binds.
//!
//! A *bind* mounts a path of the host. An *unnamed volume* has no name in the service's specification, like one
//! from an image's `VOLUME`. A *target* is the path inside the task, and a *slot* the number of a replica.

use std::{collections::BTreeSet, path::Path};

use netd_util::shell::Word;

use crate::{
    ApiError, Code, Name, ServiceSpec,
    api::{DataStore, NodeData},
    spec::{Mount, MountKind},
};

/// A program must cope with the loss of the files below these directories of its container.
const SCRATCH_TREES: [&str; 6] = ["/dev", "/sys", "/run", "/var/run", "/var/cache", "/var/log"];
/// Directories with one of these names are disposable too, wherever they are.
const SCRATCH_NAMES: [&str; 4] = ["tmp", "temp", "cache", ".cache"];

/// Whether an image's `VOLUME` at `target` holds only a cache, logs or temporary files, to judge by its path.
pub fn is_scratch_target(target: &str) -> bool {
    let path = Path::new(target);
    SCRATCH_TREES.iter().any(|tree| path.starts_with(tree)) || SCRATCH_NAMES.iter().any(|name| path.ends_with(name))
}

/// Whether this looks like a name that Docker generates for a volume: 64 hexadecimal digits.
pub fn is_random_name(volume: &str) -> bool {
    volume.len() == 64 && volume.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Stands for the slot's number in the source of a mount.
pub const SLOT_TEMPLATE: &str = "{{.Task.Slot}}";

/// Recognises `SERVICE_HASH_SLOT`, the name that netd gives to an unnamed volume of `service`.
///
/// Returns `SLOT`, which is a number or [`SLOT_TEMPLATE`].
pub fn slot_in_derived_name<'a>(service: &Name, volume: &'a str) -> Option<&'a str> {
    let (rest, slot) = volume.rsplit_once('_')?;
    let (prefix, hash) = rest.rsplit_once('_')?;

    let is_hash = hash.len() == 8 && hash.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let is_slot = slot == SLOT_TEMPLATE || slot.parse::<u32>().is_ok();
    (prefix.eq_ignore_ascii_case(service.as_str()) && is_hash && is_slot).then_some(slot)
}

/// Whether netd could have kept `volume` for `service`, to judge by its name.
pub fn may_be_kept_for(service: &Name, volume: &str) -> bool {
    is_random_name(volume) || slot_in_derived_name(service, volume).is_some()
}

/// The form in which targets are compared and recorded: `data/` and `/data` are both `/data`.
pub fn normalize_target(target: &str) -> String {
    let parts = target.split('/').filter(|part| !matches!(*part, "" | "."));
    format!("/{}", Vec::from_iter(parts).join("/"))
}

pub fn is_unnamed_volume(mount: &Mount) -> bool {
    mount.kind == MountKind::Volume && mount.source.is_empty()
}

/// The mount at `target`, which must be normalized.
pub fn mount_at<'a>(mounts: &'a [Mount], target: &str) -> Option<&'a Mount> {
    mounts.iter().find(|mount| normalize_target(&mount.target) == target)
}

/// Whether a volume at `target` is one that the service does not name, and that may hold more than a cache.
pub fn is_unnamed_data(mounts: &[Mount], target: &str) -> bool {
    match mount_at(mounts, target) {
        Some(mount) => is_unnamed_volume(mount),
        None => !is_scratch_target(target),
    }
}

/// The targets at which the running tasks of a service have files in unnamed volumes. `data` must list all volumes of
/// their node.
pub fn unnamed_targets_with_files(service: &Name, spec: &ServiceSpec, data: &NodeData) -> BTreeSet<String> {
    find_unnamed_targets(service, spec, data, |store| !store.empty)
}

/// Like [`unnamed_targets_with_files`], but also for the volumes that are still empty.
pub fn unnamed_targets(service: &Name, spec: &ServiceSpec, data: &NodeData) -> BTreeSet<String> {
    find_unnamed_targets(service, spec, data, |_| true)
}

fn find_unnamed_targets(
    service: &Name,
    spec: &ServiceSpec,
    data: &NodeData,
    counts: impl Fn(&DataStore) -> bool,
) -> BTreeSet<String> {
    let mounts = &spec.run().mounts;
    if spec.run().image.is_none() {
        // Nodes do not report the unnamed volumes of processes, so each may have files.
        let unnamed = mounts.iter().filter(|mount| is_unnamed_volume(mount));
        return unnamed.map(|mount| normalize_target(&mount.target)).collect();
    }

    data.volumes
        .iter()
        .filter(|(name, store)| is_random_name(name) && counts(store))
        .flat_map(|(_, store)| &store.users)
        .filter(|user| user.running && !user.nested && user.service.as_ref() == Some(service))
        .map(|user| normalize_target(&user.target))
        .filter(|target| is_unnamed_data(mounts, target))
        .collect()
}

/// Whether a bind's source has files on this node's own disk. A source with a template may have some.
pub fn has_local_files(data: &NodeData, source: &str) -> bool {
    source.contains("{{")
        || data
            .paths
            .get(source)
            .is_some_and(|store| !store.empty && !store.external)
}

/// Refuses to drain a node on which a task has files in a bind.
pub fn uncopied_bind_error(service: &Name, source: &str, host: &str) -> ApiError {
    let message = format!("{service} may write to {source} on {host}, which netd does not copy");
    let hint = format!(
        "share that path, or scale the service to 0 and copy it; then: netctl node drain {} --move-volumes --ignore-binds\n\
         the drain chooses the node of each volume, so first move them to the node with your copy: netctl volume move VOLUME NODE --ignore-binds",
        Word(host)
    );
    ApiError::new(Code::Conflict, message, hint)
}

/// Joins the reasons against one command, so that the user learns all of them at the first attempt.
pub fn refuse_all(outcome: &str, refusals: &[ApiError]) -> Result<(), ApiError> {
    if refusals.is_empty() {
        return Ok(());
    }

    let reasons = String::from_iter(refusals.iter().map(|refusal| format!("\n  {}", refusal.message)));
    let mut hints = Vec::new();
    for hint in refusals.iter().flat_map(|refusal| refusal.hint.lines()) {
        if !hints.contains(&hint) {
            hints.push(hint);
        }
    }
    Err(ApiError::new(
        Code::Conflict,
        format!("{outcome}:{reasons}"),
        hints.join("\n"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_counts_as_data_only_if_the_service_mounts_it() {
        for target in [
            "/tmp",
            "/var/tmp",
            "/var/cache/nginx",
            "/root/.cache",
            "/cache",
            "/run/mysqld",
        ] {
            let listed = Mount {
                target: format!("{target}/"),
                ..Mount::default()
            };
            assert!(!is_unnamed_data(&[], target), "{target}");
            assert!(is_unnamed_data(&[listed], target), "{target}");
        }
        for target in [
            "/data",
            "/var/lib/postgresql/data",
            "/tmp/kafka-logs",
            "/var/lib/memcache",
        ] {
            assert!(is_unnamed_data(&[], target), "{target}");
        }
    }
}
