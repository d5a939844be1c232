//! Chooses the volumes for a task's mounts without a source, and for the `VOLUME`s of its image.
//!
//! Such a volume ordinarily ends with its container or process. It outlives them if it is mounted by name: the name
//! that netd has recorded for the slot, or else a derived one if the service's policy is `stay`.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use model::{
    api::Assignment,
    spec::Mount,
    task_data::{is_unnamed_data, is_unnamed_volume, mount_at, normalize_target},
};

/// Labels of a volume with a derived name. They tell whose it is when no container has it.
pub(crate) const TASK_LABEL: &str = "netd.unnamed.task";
pub(crate) const TARGET_LABEL: &str = "netd.unnamed.target";

/// The name of a slot's volume at `target`, such as `db_9ztnk37i_1`.
pub(crate) fn derived_name(task: &Assignment, target: &str) -> String {
    let service = task.details.spelling.as_deref().unwrap_or(task.service.as_str());
    netd_deployments::derived_volume_name(service, target, task.slot)
}

/// The task's mounts, with a name for each volume that must outlive the task. `declared` has the image's `VOLUME`s.
pub(crate) fn named_mounts<'a>(task: &Assignment, declared: impl IntoIterator<Item = &'a String>) -> Vec<Mount> {
    let recorded = &task.details.unnamed_volumes;
    let mut of_image = BTreeSet::from_iter(declared.into_iter().map(|target| normalize_target(target)));
    if task.run.image.is_some() {
        // A newer image may write there without declaring it.
        let declared_earlier = recorded.iter().filter(|(_, volume)| volume.of_image);
        of_image.extend(declared_earlier.map(|(target, _)| target.clone()));
    }

    // Further mounts come last, since other details of the task refer to mounts by their position.
    let mut mounts = task.run.mounts.clone();
    for target in of_image {
        if mount_at(&mounts, &target).is_none() && volume_name(task, &target).is_some() {
            mounts.push(Mount {
                target,
                ..Mount::default()
            });
        }
    }

    for mount in mounts.iter_mut().filter(|mount| is_unnamed_volume(mount)) {
        let target = normalize_target(&mount.target);
        if let Some(name) = volume_name(task, &target) {
            mount.source = name;
            mount.labels.insert(TASK_LABEL.to_owned(), task.id.to_string());
            mount.labels.insert(TARGET_LABEL.to_owned(), target);
        }
    }
    mounts
}

/// The task as the data guard must see it: other services can mount a kept volume by its name.
pub(crate) fn with_kept_volumes(task: &Assignment) -> Cow<'_, Assignment> {
    if task.details.unnamed_volumes.is_empty() {
        return Cow::Borrowed(task);
    }
    let mut named = task.clone();
    named.run.mounts = named_mounts(task, []);
    Cow::Owned(named)
}

/// Returns the names that kept volumes would have beneath the task's mounts, by target, unless netd has recorded them.
///
/// Such a volume exists if an update has covered it right after the slot's first start, before the leader could ask.
pub(crate) fn covered_volumes(task: &Assignment) -> BTreeMap<String, String> {
    let mounts = task.run.mounts.iter().filter(|mount| !is_unnamed_volume(mount));
    mounts
        .map(|mount| normalize_target(&mount.target))
        .filter(|target| task.details.keeps_unnamed_volumes && !task.details.unnamed_volumes.contains_key(target))
        .map(|target| (target.clone(), derived_name(task, &target)))
        // A Compose project mounts its unnamed volumes by these names.
        .filter(|(_, name)| task.run.mounts.iter().all(|mount| mount.source != *name))
        .collect()
}

/// Returns the name for the volume at `target`, or `None` if that volume ends with the task.
fn volume_name(task: &Assignment, target: &str) -> Option<String> {
    if let Some(recorded) = task.details.unnamed_volumes.get(target) {
        return Some(recorded.name.clone());
    }
    let is_kept = task.details.keeps_unnamed_volumes && is_unnamed_data(&task.run.mounts, target);
    is_kept.then(|| derived_name(task, target))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn task(mounts: Value, details: Value) -> Assignment {
        let task = json!({
            "id": "db.2", "service": "db", "slot": 2, "networks": [], "command": [], "env": {},
            "restart": model::spec::Restart::default(), "stop_grace_ms": 0, "drain_timeout_ms": 0, "generation": 1,
            "run": {"image": "db", "mounts": mounts}, "details": details,
        });
        serde_json::from_value(task).unwrap()
    }

    fn sources(task: &Assignment, declared: &[&str]) -> Vec<String> {
        let declared = Vec::from_iter(declared.iter().map(|target| target.to_string()));
        let mounts = named_mounts(task, &declared).into_iter();
        mounts
            .map(|mount| format!("{}:{}", mount.source, mount.target))
            .collect()
    }

    #[test]
    fn stay_names_all_unnamed_volumes_but_the_caches_of_the_image() {
        let mounts = json!([{"target": "/a"}, {"source": "rows", "target": "/b"}, {"type": "tmpfs", "target": "/c"}]);
        let declared = ["/b/", "/c", "data/", "/var/cache/db"];

        let plain = task(mounts.clone(), json!({}));
        assert_eq!(sources(&plain, &declared), [":/a", "rows:/b", ":/c"]);

        let kept = task(mounts, json!({"keeps_unnamed_volumes": true}));
        let [a, data] = ["/a", "/data"].map(|target| format!("{}:{target}", derived_name(&kept, target)));
        assert_eq!(sources(&kept, &declared), [a.as_str(), "rows:/b", ":/c", &data]);
    }

    #[test]
    fn a_recorded_volume_is_mounted_under_any_policy_unless_its_mount_was_removed() {
        let recorded = json!({"/data": {"name": "old", "of_image": true}, "/removed": {"name": "other"}});
        let task = task(json!([]), json!({"unnamed_volumes": recorded}));
        assert_eq!(sources(&task, &[]), ["old:/data"]);
        assert_eq!(sources(&task, &["/removed"]), ["old:/data", "other:/removed"]);
    }

    #[test]
    fn a_derived_name_never_changes() {
        assert_eq!(derived_name(&task(json!([]), json!({})), "/data/"), "db_9ztnk37i_2");
    }
}
