//! Compose passes a container's unnamed volumes on to its successor, while a task's end with it. So they get names.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, ServiceSpec,
    api::{RecordedCopy, ServiceInfo},
    spec::MountKind,
    task_data::{SLOT_TEMPLATE, is_random_name, slot_in_derived_name},
};
use netd_compose::{Origin, STACK_LABEL};
use netd_swarm::derived_id;
use serde_json::{Value, json};

use super::{
    listed,
    mounts::{self, text},
    survey::Survey,
};
use crate::{commands::stack::plan::name_in, output::stderr};

fn same_target(a: &str, b: &str) -> bool {
    a.trim_matches('/') == b.trim_matches('/')
}

/// Each replica has its own. The name must never change, or deployed services lose their data.
fn derived_name(body: &Value, target: &str) -> String {
    let hash = derived_id(&[target.trim_end_matches('/')]);
    format!("{}_{hash:.8}_{{{{.Task.Slot}}}}", name_in(body))
}

/// Whether `volume` has the name that slot 1 derives for a path at which the body mounts nothing.
pub(super) fn is_unmounted(body: &Value, volume: &str) -> bool {
    let Ok(service) = name_in(body).parse() else {
        return false;
    };
    // The parser ignores case, but `derived_name` keeps the body's spelling.
    if !volume.starts_with(name_in(body)) || slot_in_derived_name(&service, volume) != Some("1") {
        return false;
    }

    mounts::all(body)
        .iter()
        .all(|mount| derived_name(body, text(&mount["Target"])).replace(SLOT_TEMPLATE, "1") != volume)
}

/// Adds a volume with a derived name, unless the body mounts something at `target`.
pub(super) fn declare(body: &mut Value, target: &str) {
    // Docker takes a relative `VOLUME` from the root.
    let target = &format!("/{}", target.trim_matches('/'));
    let mut all = mounts::all(body).to_vec();
    if !all.iter().any(|mount| same_target(text(&mount["Target"]), target)) {
        let options = json!({"Labels": {STACK_LABEL: body["Labels"][STACK_LABEL]}});
        all.push(
            json!({"Type": "volume", "Source": derived_name(body, target), "Target": target, "VolumeOptions": options}),
        );
        mounts::set(body, all);
    }
}

/// Names the unnamed volumes of the file, and keeps those that were adopted or came from the image.
///
/// Returns the targets of the volumes that stay unnamed, because a task runs on them.
pub(super) fn name(body: &mut Value, deployed: Option<&ServiceSpec>) -> Result<Vec<String>, ApiError> {
    let had = deployed.into_iter().flat_map(|spec| &spec.run().mounts);
    let had = Vec::from_iter(had.filter(|mount| mount.kind == MountKind::Volume));
    let mut unnamed = Vec::new();
    let mut all = mounts::all(body).to_vec();
    for mount in all
        .iter_mut()
        .filter(|mount| mount["Type"] == "volume" && text(&mount["Source"]).is_empty())
    {
        let target = text(&mount["Target"]);
        // A name would replace the running task, and so lose the data at once.
        if had.iter().any(|had| had.source.is_empty() && had.target == target) {
            unnamed.push(target.to_owned());
            continue;
        }
        mount["Source"] = derived_name(body, target).into();
        mount["VolumeOptions"]["Labels"][STACK_LABEL] = body["Labels"][STACK_LABEL].clone();
    }
    mounts::set(body, all);
    for kept in had {
        if kept.source == derived_name(body, &kept.target) {
            declare(body, &kept.target);
        } else if is_random_name(&kept.source) && is_free(body, &kept.target) {
            mount(body, &kept.target, &kept.source)?;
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
    unkept.map(|target| ends_with_task(body, target)).collect()
}

fn ends_with_task(body: &Value, target: &str) -> String {
    format!(
        "the files in {target} of {} are in an unnamed volume, and are lost when its task is replaced; \
         copy them to a named volume, or set the label netd.volumes: stay-all",
        name_in(body)
    )
}

/// Notes the files that a deployed service has in volumes which only its image declares. Refuses to hide them.
pub(super) fn check_image_volumes(
    body: &Value,
    deployed: &ServiceInfo,
    survey: &Survey,
) -> Result<Vec<String>, ApiError> {
    let had = &deployed.service.spec.run().mounts;
    let volumes = survey
        .reports
        .iter()
        .flat_map(|report| &report.data)
        .flat_map(|data| &data.volumes);
    let filled = volumes.filter(|(name, store)| is_random_name(name) && !store.empty);
    let tasks = filled
        .flat_map(|(_, store)| &store.users)
        .filter(|user| user.running && user.service.as_ref() == Some(&deployed.name));
    let mut targets = BTreeSet::from_iter(tasks.map(|task| task.target.as_str()));
    targets.retain(|target| had.iter().all(|mount| !same_target(&mount.target, target)) && is_free(body, target));
    for target in &targets {
        if mounts::all(body)
            .iter()
            .any(|mount| same_target(text(&mount["Target"]), target))
        {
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

/// Tells the random names of the volumes that a removed service took over, since no file has them.
pub(in crate::commands::stack) fn note_adopted(removed: &ServiceInfo) {
    for mount in removed
        .service
        .spec
        .run()
        .mounts
        .iter()
        .filter(|mount| is_random_name(&mount.source))
    {
        stderr(&format!(
            "note: {} of {} stays in the volume {}\n",
            mount.target, removed.name, mount.source
        ));
    }
}

/// Gives a new service the unnamed volumes of its container under Compose, also those that its image declares, and
/// those that it had taken over before `stack rm`.
pub(super) fn adopt(
    body: &mut Value,
    origin: &Origin,
    survey: &Survey,
    data_on: &[String],
) -> Result<Vec<String>, ApiError> {
    let key = origin.keys.get(name_in(body));
    let mut by_target: BTreeMap<&str, BTreeMap<&str, &str>> = BTreeMap::new();
    for report in &survey.reports {
        let volumes = report.data.iter().flat_map(|data| &data.volumes);
        for (name, store) in volumes.filter(|(name, store)| is_random_name(name) && !store.empty) {
            for user in store.users.iter().filter(|user| user.service.is_none() && !user.nested) {
                let is_predecessor =
                    user.project.as_ref() == Some(&origin.project) && user.project_service.as_ref() == key;
                if is_predecessor && is_free(body, &user.target) {
                    by_target
                        .entry(&user.target)
                        .or_default()
                        .insert(name, &report.hostname);
                }
            }
        }
    }
    for copy in survey.former_unnamed(name_in(body)) {
        if mounts::all(body).iter().any(|mount| mount["Source"] == copy.name) {
            continue;
        }
        match &copy.unnamed_target {
            Some(target) if is_free(body, target) => {
                by_target.entry(target).or_default().insert(&copy.name, &copy.hostname);
            }
            Some(_) => {}
            None if by_target
                .values()
                .any(|volumes| volumes.contains_key(copy.name.as_str())) => {}
            None => refuse_to_start_without(body, copy)?,
        }
    }

    let mut notes = Vec::new();
    for (target, mut volumes) in by_target {
        let is_named = |host: &str| data_on.iter().any(|named| named == host);
        if volumes.values().any(|host| is_named(host)) {
            volumes.retain(|_, host| is_named(host));
        }
        if volumes.len() > 1 {
            let found = listed(volumes.iter().map(|(name, host)| format!("{name:.12} on {host}")));
            let message = format!(
                "Compose has left several unnamed volumes for {target} of {}: {found}",
                name_in(body)
            );
            let hint = "remove the containers whose data you do not need, with `docker rm` or `docker compose down`\n\
                        for a volume of an earlier deployment: netctl volume rm NAME --node NODE";
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        for name in volumes.keys() {
            mount(body, target, name)?;
            notes.push(format!(
                "{} takes over Compose's unnamed volume at {target}, which has the name {name}",
                name_in(body)
            ));
        }
    }
    Ok(notes)
}

/// A format before 5 does not record where a removed service mounted `copy`. It may belong at any unnamed volume.
fn refuse_to_start_without(body: &Value, copy: &RecordedCopy) -> Result<(), ApiError> {
    let mut targets = Vec::from_iter(mounts::all(body).iter().map(|mount| text(&mount["Target"])));
    targets.retain(|target| is_free(body, target));
    if targets.is_empty() {
        return Ok(());
    }

    let RecordedCopy { name, hostname, .. } = copy;
    let message = format!(
        "{} would start with an empty {}, while the unnamed volume {name} on {hostname} may have its data",
        name_in(body),
        listed(targets)
    );
    let hint = format!(
        "to use it, declare it as an external volume, and mount it there\nto delete it: netctl volume rm {name} --node {hostname}"
    );
    Err(ApiError::new(Code::Conflict, message, hint))
}

/// A task and its successor now share such a volume, so they must not overlap. Returns a note if the file asks for that.
pub(super) fn stop_first(body: &mut Value) -> Option<String> {
    let is_passed_on = |mount: &&Value| {
        is_random_name(text(&mount["Source"])) || mount["Source"] == derived_name(body, text(&mount["Target"]))
    };
    mounts::all(body).iter().find(is_passed_on)?;
    let mut note = None;
    for policy in ["UpdateConfig", "RollbackConfig"] {
        if body[policy]["Order"] == "start-first" {
            body[policy]["Order"] = "stop-first".into();
            note = Some(format!(
                "{} is updated stop-first, as under Compose, because it keeps an unnamed volume",
                name_in(body)
            ));
        }
    }
    note
}

/// Whether the file mounts nothing there, or an unnamed volume.
fn is_free(body: &Value, target: &str) -> bool {
    let mut there = mounts::all(body)
        .iter()
        .filter(|mount| same_target(text(&mount["Target"]), target));
    there.all(|mount| mount["Source"] == derived_name(body, target))
}

fn mount(body: &mut Value, target: &str, volume: &str) -> Result<(), ApiError> {
    if body["Mode"]["Replicated"]["Replicas"].as_u64() > Some(1) {
        let message = format!(
            "the replicas of {} would all write to Compose's unnamed volume at {target}",
            name_in(body)
        );
        return Err(ApiError::new(
            Code::Conflict,
            message,
            "keep one replica, or mount a named volume there",
        ));
    }
    declare(body, target);
    let mut all = mounts::all(body).to_vec();
    for unnamed in all
        .iter_mut()
        .filter(|mount| same_target(text(&mount["Target"]), target))
    {
        unnamed["Source"] = volume.into();
    }
    mounts::set(body, all);
    Ok(())
}
