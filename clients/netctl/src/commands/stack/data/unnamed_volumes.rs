//! Keeps the data of a Compose project's unnamed (anonymous) volumes.
//!
//! Compose passes such a volume on to a container's successor, whereas a task's is deleted with the task.
//! So netctl gives it a name that is *derived* from the service and the *target*, its path in the
//! container. If Compose has left a volume with data there, the service *adopts* that one under Docker's
//! random name.
//!
//! A *body* is a service's spec in Swarm's JSON.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, ServiceSpec,
    api::{RecordedCopy, ServiceInfo},
    spec::MountKind,
    task_data::{SLOT_TEMPLATE, is_random_name, slot_in_derived_name},
};
use netd_compose::{Origin, STACK_LABEL};
use netd_swarm::derived_id;
use netd_util::shell::Word;
use serde_json::{Value, json};

use super::{
    join_with_commas,
    mounts::{self, json_str},
    survey::Survey,
};
use crate::{commands::stack::plan::name_of, output::stderr};

fn same_target(a: &str, b: &str) -> bool {
    a.trim_matches('/') == b.trim_matches('/')
}

fn has_mount_at(body: &Value, target: &str) -> bool {
    mounts::of_body(body)
        .iter()
        .any(|mount| same_target(json_str(&mount["Target"]), target))
}

/// Returns `SERVICE_HASH_{{.Task.Slot}}`, so that each replica has its own volume.
///
/// This format must never change, or deployed services lose their data.
fn derived_name(body: &Value, target: &str) -> String {
    let hash = derived_id(&[target.trim_end_matches('/')]);
    format!("{}_{hash:.8}_{{{{.Task.Slot}}}}", name_of(body))
}

/// Whether `volume` has the name that slot 1 derives for a path at which the body mounts nothing.
pub(super) fn is_unmounted(body: &Value, volume: &str) -> bool {
    let Ok(service) = name_of(body).parse() else {
        return false;
    };
    // The parser ignores case, but `derived_name` keeps the body's spelling.
    if !volume.starts_with(name_of(body)) || slot_in_derived_name(&service, volume) != Some("1") {
        return false;
    }

    mounts::of_body(body)
        .iter()
        .all(|mount| derived_name(body, json_str(&mount["Target"])).replace(SLOT_TEMPLATE, "1") != volume)
}

/// Adds a volume with a derived name, unless the body mounts something at `target`.
pub(super) fn declare(body: &mut Value, target: &str) {
    // Docker takes a relative `VOLUME` from the root.
    let target = &format!("/{}", target.trim_matches('/'));
    if !has_mount_at(body, target) {
        let mut edited = mounts::of_body(body).to_vec();
        let options = json!({"Labels": {STACK_LABEL: body["Labels"][STACK_LABEL]}});
        edited.push(
            json!({"Type": "volume", "Source": derived_name(body, target), "Target": target, "VolumeOptions": options}),
        );
        mounts::replace(body, edited);
    }
}

/// Names the unnamed volumes of the file, and keeps those that were adopted or came from the image.
///
/// Returns the targets of the volumes that stay unnamed, because a task runs on them.
pub(super) fn assign_names(body: &mut Value, deployed: Option<&ServiceSpec>) -> Result<Vec<String>, ApiError> {
    let deployed_mounts = deployed.into_iter().flat_map(|spec| &spec.run().mounts);
    let deployed_mounts = Vec::from_iter(deployed_mounts.filter(|mount| mount.kind == MountKind::Volume));

    let mut unnamed = Vec::new();
    let mut edited = mounts::of_body(body).to_vec();
    for mount in edited
        .iter_mut()
        .filter(|mount| mount["Type"] == "volume" && json_str(&mount["Source"]).is_empty())
    {
        let target = json_str(&mount["Target"]);
        // The deployed task has a volume without a name here. Naming it would change the spec and replace the task,
        // whose volume would be deleted with it.
        if deployed_mounts
            .iter()
            .any(|old| old.source.is_empty() && old.target == target)
        {
            unnamed.push(target.to_owned());
            continue;
        }
        mount["Source"] = derived_name(body, target).into();
        mount["VolumeOptions"]["Labels"][STACK_LABEL] = body["Labels"][STACK_LABEL].clone();
    }
    mounts::replace(body, edited);

    for kept in deployed_mounts {
        if kept.source == derived_name(body, &kept.target) {
            declare(body, &kept.target);
        } else if is_random_name(&kept.source) && is_adoptable_target(body, &kept.target) {
            mount_adopted(body, &kept.target, &kept.source)?;
        }
    }
    Ok(unnamed)
}

/// A note for each of `targets` whose volume netd does not keep.
pub(super) fn note_unkept<'a>(
    body: &Value,
    deployed: &ServiceInfo,
    survey: &Survey,
    targets: impl IntoIterator<Item = &'a str>,
) -> Vec<String> {
    let unkept = targets
        .into_iter()
        .filter(|target| !survey.keeps_unnamed(&deployed.name, target));
    unkept.map(|target| data_loss_note(body, target)).collect()
}

fn data_loss_note(body: &Value, target: &str) -> String {
    format!(
        "the files in {target} of {} are in an unnamed volume, and are lost when its task is replaced; \
         copy them to a named volume, or set the label netd.volumes: stay",
        name_of(body)
    )
}

/// Notes the files that a deployed service has in volumes which only its image declares. Refuses to hide them.
pub(super) fn check_image_volumes(
    body: &Value,
    deployed: &ServiceInfo,
    survey: &Survey,
) -> Result<Vec<String>, ApiError> {
    let deployed_mounts = &deployed.service.spec.run().mounts;
    let volumes = survey
        .reports
        .iter()
        .flat_map(|report| &report.data)
        .flat_map(|data| &data.volumes);
    let with_files = volumes.filter(|(name, store)| is_random_name(name) && !store.empty);
    let tasks = with_files
        .flat_map(|(_, store)| &store.users)
        .filter(|user| user.running && user.service.as_ref() == Some(&deployed.name));
    let mut targets = BTreeSet::from_iter(tasks.map(|task| task.target.as_str()));
    targets.retain(|target| {
        deployed_mounts.iter().all(|mount| !same_target(&mount.target, target)) && is_adoptable_target(body, target)
    });

    for target in &targets {
        if has_mount_at(body, target) {
            let message = format!(
                "{} has files in {target}, and the new volume there would start empty",
                deployed.name
            );
            let hint = "copy them to a named volume with `docker cp`, and mount that one";
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
    }
    Ok(note_unkept(body, deployed, survey, targets))
}

/// Prints the random names of the volumes that a removed service had adopted, since no file has them.
pub(in crate::commands::stack) fn note_adopted(removed: &ServiceInfo) {
    let mounts = &removed.service.spec.run().mounts;
    for mount in mounts.iter().filter(|mount| is_random_name(&mount.source)) {
        stderr(&format!(
            "note: {} of {} stays in the volume {}\n",
            mount.target, removed.name, mount.source
        ));
    }
}

/// The host of each volume, by the volume's name.
type VolumeHosts<'a> = BTreeMap<&'a str, &'a str>;

/// Returns the unnamed volumes with files that the service's containers had under Compose, by target.
fn find_left_by_compose<'s>(body: &Value, origin: &Origin, survey: &'s Survey) -> BTreeMap<&'s str, VolumeHosts<'s>> {
    let key = origin.keys.get(name_of(body));
    let mut by_target: BTreeMap<&str, VolumeHosts> = BTreeMap::new();

    for report in &survey.reports {
        let volumes = report.data.iter().flat_map(|data| &data.volumes);
        for (name, store) in volumes.filter(|(name, store)| is_random_name(name) && !store.empty) {
            for user in store.users.iter().filter(|user| user.service.is_none() && !user.nested) {
                let is_predecessor =
                    user.project.as_ref() == Some(&origin.project) && user.project_service.as_ref() == key;
                if is_predecessor && is_adoptable_target(body, &user.target) {
                    by_target
                        .entry(&user.target)
                        .or_default()
                        .insert(name, &report.hostname);
                }
            }
        }
    }
    by_target
}

/// Returns the volumes that a new service could adopt, by target: those that Compose has left, and those that an
/// earlier deployment had adopted. Fails if one of the latter may be needed, but its target is unknown.
fn find_adoptable<'s>(
    body: &Value,
    origin: &Origin,
    survey: &'s Survey,
) -> Result<BTreeMap<&'s str, VolumeHosts<'s>>, ApiError> {
    let mut by_target = find_left_by_compose(body, origin, survey);
    for copy in survey.former_unnamed(name_of(body)) {
        if mounts::of_body(body).iter().any(|mount| mount["Source"] == copy.name) {
            continue;
        }
        match &copy.unnamed_target {
            Some(target) if is_adoptable_target(body, target) => {
                by_target.entry(target).or_default().insert(&copy.name, &copy.hostname);
            }
            // The file mounts something else there, so the user has replaced this volume.
            Some(_) => {}
            // A stored record may lack the target. Only a container of Compose can still tell it.
            None => {
                let is_found = by_target
                    .values()
                    .any(|volumes| volumes.contains_key(copy.name.as_str()));
                if !is_found {
                    refuse_to_start_without(body, copy)?;
                }
            }
        }
    }
    Ok(by_target)
}

/// Gives a new service the unnamed volumes of its container under Compose, also those that its image declares, and
/// those that it had adopted before `stack rm`. Returns a note for each.
///
/// Fails if several volumes fit one target, unless the hosts in `named_hosts` have just one of them.
pub(super) fn adopt(
    body: &mut Value,
    origin: &Origin,
    survey: &Survey,
    named_hosts: &[String],
) -> Result<Vec<String>, ApiError> {
    let mut notes = Vec::new();
    for (target, mut volumes) in find_adoptable(body, origin, survey)? {
        let is_named = |host: &str| named_hosts.iter().any(|named| named == host);
        if volumes.values().any(|host| is_named(host)) {
            volumes.retain(|_, host| is_named(host));
        }
        if volumes.len() > 1 {
            let found = join_with_commas(volumes.iter().map(|(name, host)| format!("{name:.12} on {host}")));
            let message = format!(
                "Compose has left several unnamed volumes for {target} of {}: {found}",
                name_of(body)
            );
            let hint = "remove the containers whose data you do not need, with `docker rm` or `docker compose down`\n\
                        for a volume of an earlier deployment: netctl volume rm NAME --node NODE";
            return Err(ApiError::new(Code::Conflict, message, hint));
        }

        for name in volumes.keys() {
            mount_adopted(body, target, name)?;
            notes.push(format!(
                "{} takes over Compose's unnamed volume at {target}, which has the name {name}",
                name_of(body)
            ));
        }
    }
    Ok(notes)
}

/// Fails if the service has any unnamed volume, since `copy` may belong there.
///
/// Its record does not say where the removed service mounted it.
fn refuse_to_start_without(body: &Value, copy: &RecordedCopy) -> Result<(), ApiError> {
    let mut targets = Vec::from_iter(mounts::of_body(body).iter().map(|mount| json_str(&mount["Target"])));
    targets.retain(|target| is_adoptable_target(body, target));
    if targets.is_empty() {
        return Ok(());
    }

    let RecordedCopy { name, hostname, .. } = copy;
    let message = format!(
        "{} would start with an empty {}, while the unnamed volume {name} on {hostname} may have its data",
        name_of(body),
        join_with_commas(targets)
    );
    let hint = format!(
        "to use it, declare it as an external volume, and mount it there\nto delete it: netctl volume rm {} --node {}",
        Word(&name),
        Word(&hostname)
    );
    Err(ApiError::new(Code::Conflict, message, hint))
}

/// Makes updates stop a task before its successor starts, if both would share a derived or adopted volume.
///
/// Returns a note if that overrides the file.
pub(super) fn force_stop_first(body: &mut Value) -> Option<String> {
    let is_passed_on = |mount: &Value| {
        is_random_name(json_str(&mount["Source"])) || mount["Source"] == derived_name(body, json_str(&mount["Target"]))
    };
    if !mounts::of_body(body).iter().any(is_passed_on) {
        return None;
    }

    let mut note = None;
    for policy in ["UpdateConfig", "RollbackConfig"] {
        if body[policy]["Order"] == "start-first" {
            body[policy]["Order"] = "stop-first".into();
            note = Some(format!(
                "{} is updated stop-first, as under Compose, because it keeps an unnamed volume",
                name_of(body)
            ));
        }
    }
    note
}

/// Whether the file mounts nothing at `target`, or only an unnamed volume.
fn is_adoptable_target(body: &Value, target: &str) -> bool {
    let mut at_target = mounts::of_body(body)
        .iter()
        .filter(|mount| same_target(json_str(&mount["Target"]), target));
    at_target.all(|mount| mount["Source"] == derived_name(body, target))
}

/// Mounts an existing volume at `target`. Fails if several replicas would share it.
fn mount_adopted(body: &mut Value, target: &str, volume: &str) -> Result<(), ApiError> {
    if body["Mode"]["Replicated"]["Replicas"].as_u64() > Some(1) {
        let message = format!(
            "the replicas of {} would all write to Compose's unnamed volume at {target}",
            name_of(body)
        );
        return Err(ApiError::new(
            Code::Conflict,
            message,
            "keep one replica, or mount a named volume there",
        ));
    }

    declare(body, target);
    let mut edited = mounts::of_body(body).to_vec();
    for unnamed in edited
        .iter_mut()
        .filter(|mount| same_target(json_str(&mount["Target"]), target))
    {
        unnamed["Source"] = volume.into();
    }
    mounts::replace(body, edited);
    Ok(())
}
