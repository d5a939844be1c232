//! Keeps the data of a Compose project's unnamed volumes, which Compose passes on from one container to the next.
//!
//! Each gets a name that is *derived* from the service and the *target*, the path in the container. netd gives the same
//! name to an unnamed volume that it keeps by itself.
//! If Compose has left a volume with data, the service *adopts* that one under Docker's random name.

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Intent, Name, STACK_LABEL, ServiceSpec,
    api::ComposeProject,
    spec::{Mount, MountKind, Order},
    task_data::{SLOT_TEMPLATE, is_random_name, is_unnamed_volume, mount_at, normalize_target, slot_in_derived_name},
};
use netd_deployments::derived_volume_name;
use netd_util::shell::Word;

use super::{
    list,
    survey::{Source, Survey, is_unusable},
};

pub(super) fn derived_source(name: &Name, spec: &ServiceSpec, target: &str) -> String {
    derived_volume_name(spec.spelling(name), target, SLOT_TEMPLATE)
}

/// Whether the file mounts nothing at `target`, or only an unnamed volume.
fn is_unnamed_target(name: &Name, spec: &ServiceSpec, target: &str) -> bool {
    let mount = mount_at(&spec.run().mounts, &normalize_target(target));
    mount.is_none_or(|mount| is_unnamed_volume(mount) || mount.source == derived_source(name, spec, target))
}

/// Mounts the volume `source` at `target`, in place of an unnamed one.
fn mount_volume(spec: &mut ServiceSpec, target: &str, source: String) {
    let target = normalize_target(target);
    let stack = spec.labels.get(STACK_LABEL).cloned().unwrap_or_default();
    let mounts = &mut spec.run_mut().mounts;
    if mount_at(mounts, &target).is_none() {
        mounts.push(Mount {
            kind: MountKind::Volume,
            target: target.clone(),
            ..Mount::default()
        });
    }
    for mount in mounts
        .iter_mut()
        .filter(|mount| normalize_target(&mount.target) == target)
    {
        mount.source.clone_from(&source);
        mount.labels.insert(STACK_LABEL.to_owned(), stack.clone());
    }
}

/// Adds a volume with a derived name, unless the service mounts something at `target`.
pub(super) fn declare(name: &Name, spec: &mut ServiceSpec, target: &str) {
    if mount_at(&spec.run().mounts, &normalize_target(target)).is_none() {
        mount_volume(spec, target, derived_source(name, spec, target));
    }
}

/// Names the unnamed volumes of the file, and keeps those that the `stored` service has adopted or got from its image.
pub(super) fn assign_names(name: &Name, spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) {
    let stored_mounts = stored.map_or(&[][..], |stored| &stored.run().mounts);
    for mount in spec
        .run()
        .mounts
        .clone()
        .iter()
        .filter(|mount| is_unnamed_volume(mount))
    {
        // Naming the volume of a running task would replace the task, and leave its files behind.
        if !mount_at(stored_mounts, &normalize_target(&mount.target)).is_some_and(is_unnamed_volume) {
            mount_volume(spec, &mount.target, derived_source(name, spec, &mount.target));
        }
    }
    for kept in stored_mounts {
        let is_kept = is_random_name(&kept.source) || slot_in_derived_name(name, &kept.source) == Some(SLOT_TEMPLATE);
        if is_kept && is_unnamed_target(name, spec, &kept.target) {
            mount_volume(spec, &kept.target, kept.source.clone());
        }
    }
}

/// Returns a note for each path of a deployed service whose files stay behind, or end with its task. Fails if the file
/// would hide files that netd does not keep.
pub(super) fn check_hidden_files(
    name: &Name,
    spec: &ServiceSpec,
    stored: &ServiceSpec,
    intent: &Intent,
    survey: &Survey,
) -> Result<Vec<String>, ApiError> {
    check_not_shared(name, spec)?;
    let mut notes = Vec::new();
    for old in stored.run().mounts.iter().filter(|mount| !mount.read_only) {
        let new = mount_at(&spec.run().mounts, &normalize_target(&old.target));
        let sources = Source::parse(&old.source).zip(new.and_then(|new| Source::parse(&new.source)));
        if let Some((before, after)) = sources.filter(|(before, after)| before != after) {
            notes.push(format!(
                "{} of {name} becomes {after}; its files so far stay in {before}",
                old.target
            ));
        }
    }

    let reports = survey.reports.iter().flat_map(|report| &report.data);
    let targets = reports.flat_map(|data| model::task_data::unnamed_targets_with_files(name, stored, data));
    for target in targets.filter(|_| !cluster::volumes::keeps_unnamed(intent, stored)) {
        if mount_at(&spec.run().mounts, &target)
            .is_some_and(|mount| mount.source == derived_source(name, spec, &target))
        {
            let message = format!("{name} has files in {target}, and the new volume there would start empty");
            let hint = "copy them to a named volume with `docker cp`, and mount that one";
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        if !cluster::volumes::keeps_unnamed(intent, spec) && is_unnamed_target(name, spec, &target) {
            notes.push(format!(
                "the files in {target} of {name} are in an unnamed volume, and are lost when its task is replaced; \
                 copy them to a named volume, or set the label netd.volumes: stay"
            ));
        }
    }
    Ok(notes)
}

/// Gives a new service the unnamed volumes of its container under Compose, and those that it had adopted before
/// `stack rm`. Returns a note for each.
pub(super) fn adopt(
    name: &Name,
    spec: &mut ServiceSpec,
    project: &ComposeProject,
    survey: &Survey,
) -> Result<Vec<String>, ApiError> {
    // By target, the host of each volume.
    let mut found = BTreeMap::<&str, BTreeMap<&str, &String>>::new();
    for report in &survey.reports {
        let volumes = report.data.iter().flat_map(|data| &data.volumes);
        for (volume, store) in volumes.filter(|(volume, store)| is_random_name(volume) && !store.empty) {
            for user in store.users.iter().filter(|user| user.service.is_none() && !user.nested) {
                if user.project.as_ref() == Some(&project.name)
                    && user.project_service.as_ref() == project.keys.get(name)
                {
                    found.entry(&user.target).or_default().insert(volume, &report.hostname);
                }
            }
        }
    }

    let earlier = survey.register.iter().filter(|copy| {
        let data = survey.report_of(&copy.hostname).and_then(|report| report.data.as_ref());
        let is_mounted = spec.run().mounts.iter().any(|mount| mount.source == copy.name);
        let is_former = copy.former_users.contains(name) && is_random_name(&copy.name) && !is_unusable(copy);
        is_former && !is_mounted && data.is_none_or(|data| data.has_files(&copy.name))
    });
    for copy in earlier {
        let is_found = found.values().any(|volumes| volumes.contains_key(copy.name.as_str()));
        match &copy.unnamed_target {
            Some(target) => drop(found.entry(target).or_default().insert(&copy.name, &copy.hostname)),
            // A stored record may lack the target. Only a container of Compose can still tell it.
            None if is_found => {}
            None => {
                let message = format!(
                    "{name} would start without the unnamed volume {} on {}, which may have its data",
                    copy.name, copy.hostname
                );
                let hint = format!(
                    "to use it, declare it as an external volume, and mount it\nto delete it: netctl volume rm {} --node {}",
                    Word(&copy.name),
                    Word(&copy.hostname)
                );
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
        }
    }

    let mut notes = Vec::new();
    found.retain(|target, _| is_unnamed_target(name, spec, target));
    for (target, mut volumes) in found {
        if volumes.values().any(|host| project.data_on.contains(host)) {
            volumes.retain(|_, host| project.data_on.contains(host));
        }
        if volumes.len() > 1 {
            let volumes = list(volumes.iter().map(|(volume, host)| format!("{volume:.12} on {host}")));
            let message = format!("Compose has left several unnamed volumes for {target} of {name}: {volumes}");
            let hint = "remove the containers whose data you do not need, with `docker rm` or `docker compose down`\n\
                        for a volume of an earlier deployment: netctl volume rm NAME --node NODE";
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        for volume in volumes.into_keys() {
            mount_volume(spec, target, volume.to_owned());
            notes.push(format!(
                "{name} takes over Compose's unnamed volume at {target}, which has the name {volume}"
            ));
        }
    }
    check_not_shared(name, spec)?;
    Ok(notes)
}

/// Fails if several replicas would write to one adopted volume.
fn check_not_shared(name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let mut mounts = spec.run().mounts.iter();
    match mounts.find(|mount| is_random_name(&mount.source) && mount.labels.contains_key(STACK_LABEL)) {
        Some(mount) if spec.replicas > 1 => {
            let message = format!(
                "the replicas of {name} would all write to Compose's unnamed volume at {}",
                mount.target
            );
            Err(ApiError::new(
                Code::Conflict,
                message,
                "keep one replica, or mount a named volume there",
            ))
        }
        _ => Ok(()),
    }
}

/// Makes updates stop a task before its successor gets the same unnamed volume. Returns a note if the file says otherwise.
pub(super) fn force_stop_first(name: &Name, spec: &mut ServiceSpec) -> Option<String> {
    let mut mounts = spec.run().mounts.iter();
    let passes_one_on =
        mounts.any(|mount| is_random_name(&mount.source) || mount.source == derived_source(name, spec, &mount.target));
    if !passes_one_on || ![spec.update.order, spec.rollback.order].contains(&Order::StartFirst) {
        return None;
    }
    spec.update.order = Order::StopFirst;
    spec.rollback.order = Order::StopFirst;
    Some(format!(
        "{name} is updated stop-first, as under Compose, because it keeps an unnamed volume"
    ))
}
