//! Finds the *kept volumes* that a deployment would leave without a task.
//!
//! A kept volume is an unnamed volume that netd passes from one task to the next, and lists in its
//! *register* of volumes. It belongs to its service's name, and no file mentions it. So a renamed service
//! would start empty, or wait. Its node finds that out only after `--prune` has removed the old service, so netctl
//! checks before.

use model::{
    ApiError, Code, Name, ServiceSpec,
    api::RecordedCopy,
    data_rules::release_command,
    data_sharing::Program,
    register::CopyState,
    spec::VolumePolicy,
    task_data::{SLOT_TEMPLATE, is_unnamed_volume, mount_at, slot_in_derived_name},
};
use netd_client::Client;
use serde_json::Value;

use crate::commands::stack::{
    inventory::{Inventory, stack_of},
    plan::{Plan, name_of},
};

/// A service of the stack, before and after the deployment.
struct Change<'a> {
    name: &'a Name,
    before: Option<&'a ServiceSpec>,
    after: Option<&'a ServiceSpec>,
}

/// Refuses a rename that would start empty. Returns a note for each kept volume that a new mount hides.
pub(in crate::commands::stack) async fn check_kept_volumes(
    netd: &Client,
    stack: &str,
    cluster: &Inventory,
    plan: &Plan<'_>,
    whole_file: &[Value],
) -> Result<Vec<String>, ApiError> {
    let mut changes = Vec::from_iter(plan.services.iter().map(|planned| Change {
        name: &planned.name,
        before: planned.stored.map(|info| &info.service.spec),
        after: Some(planned.spec()),
    }));
    for info in &cluster.services {
        let is_in_file = whole_file
            .iter()
            .any(|body| name_of(body).eq_ignore_ascii_case(info.name.as_str()));
        if !is_in_file && stack_of(&info.service.spec.labels) == Some(stack) {
            changes.push(Change {
                name: &info.name,
                before: Some(&info.service.spec),
                after: None,
            });
        }
    }
    if changes.iter().all(|change| change.before.is_none()) {
        return Ok(Vec::new());
    }

    let register: Vec<RecordedCopy> = netd.get("/v1/volumes/register").await?;
    check_changes(&changes, &register)
}

fn check_changes(changes: &[Change<'_>], register: &[RecordedCopy]) -> Result<Vec<String>, ApiError> {
    let mut notes = Vec::new();
    for copy in register.iter().filter(|copy| copy.state == CopyState::Current) {
        let owner = changes.iter().find(|change| copy.services.contains(change.name));
        let (Some(owner), Some(target)) = (owner, &copy.unnamed_target) else {
            continue;
        };
        let Some(before) = owner.before else {
            continue;
        };

        let is_mounted = is_mounted_by_name(changes, &copy.name);
        if is_mounted || before.volumes == Some(VolumePolicy::Move) {
            continue;
        }

        match owner.after {
            Some(after) if mounts_over(after, target) && !mounts_over(before, target) => notes.push(format!(
                "the new mount of {} at {target} hides its files there; they stay in the volume {} on {}",
                owner.name, copy.name, copy.hostname
            )),
            Some(_) => {}
            None => {
                if let Some(successor) = find_renamed(changes, before) {
                    let source = mount_source_for(owner.name, copy, register);
                    return Err(rename_error(
                        owner.name,
                        successor.name,
                        target,
                        copy,
                        source.as_deref(),
                    ));
                }
            }
        }
    }
    Ok(notes)
}

/// Whether a service names `volume` in a mount after the deployment, so that its files stay in use.
fn is_mounted_by_name(changes: &[Change<'_>], volume: &str) -> bool {
    let specs = changes.iter().filter_map(|change| change.after);
    specs
        .flat_map(|spec| &spec.run().mounts)
        .any(|mount| names_volume(&mount.source, volume))
}

/// Finds a new service that runs the same program as `former`, and so is probably its new name.
fn find_renamed<'c, 'a>(changes: &'c [Change<'a>], former: &ServiceSpec) -> Option<&'c Change<'a>> {
    changes.iter().find(|change| match (change.before, change.after) {
        (None, Some(after)) => Program::of(after).survives_rename_as(&Program::of(former)),
        _ => false,
    })
}

/// Returns the source by which another service can mount `copy`, and its counterparts in the other slots.
fn mount_source_for(owner: &Name, copy: &RecordedCopy, register: &[RecordedCopy]) -> Option<String> {
    let has_other_slots = register.iter().any(|other| {
        other.name != copy.name && other.unnamed_target == copy.unnamed_target && other.services.contains(owner)
    });
    if has_other_slots {
        template_of(owner, &copy.name)
    } else {
        Some(copy.name.clone())
    }
}

/// Whether a mount's source is `volume`, or becomes it in some slot.
pub(super) fn names_volume(source: &str, volume: &str) -> bool {
    match source.strip_suffix(SLOT_TEMPLATE) {
        Some(prefix) => volume
            .strip_prefix(prefix)
            .is_some_and(|slot| slot.parse::<u32>().is_ok()),
        None => source == volume,
    }
}

/// The source that gives each slot its own one of a service's kept volumes: `db_9ztnk37i_{{.Task.Slot}}`.
fn template_of(service: &Name, volume: &str) -> Option<String> {
    let without_slot = volume.strip_suffix(slot_in_derived_name(service, volume)?)?;
    Some(format!("{without_slot}{SLOT_TEMPLATE}"))
}

/// Whether `spec` mounts anything but an unnamed volume at `target`.
fn mounts_over(spec: &ServiceSpec, target: &str) -> bool {
    mount_at(&spec.run().mounts, target).is_some_and(|mount| !is_unnamed_volume(mount))
}

/// Builds the error for a rename that would start empty.
///
/// `source` is what the successor has to mount, or `None` if no single source covers the volumes of all
/// slots.
fn rename_error(former: &Name, successor: &Name, target: &str, copy: &RecordedCopy, source: Option<&str>) -> ApiError {
    let volume = &copy.name;
    let message = format!(
        "{former} has left the file, and has its files at {target} in the volume {volume} on {}; \
         {successor} runs the same program and would start without them, so nothing was changed",
        copy.hostname
    );
    let with_files = match source {
        Some(source) => format!(
            "after a rename, declare an external volume with the name {source}, mount it at {target}, and deploy with --prune"
        ),
        None => format!("keep the name of {former}, since no mount can name the volumes of all its replicas"),
    };
    let hint = format!(
        "{with_files}\nto start without the files: netctl service rm {former}\n\
         if {successor} then waits for them: {}",
        release_command(former, target, &copy.hostname, Some(volume))
    );
    ApiError::new(Code::Conflict, message, hint)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(image: &str, volume: Option<&str>) -> ServiceSpec {
        let mounts = Vec::from_iter(volume.map(|source| json!({"source": source, "target": "/data"})));
        serde_json::from_value(json!({"run": {"image": image, "mounts": mounts}})).unwrap()
    }

    #[test]
    fn a_kept_volume_is_not_left_behind_in_silence() {
        let register: Vec<RecordedCopy> = serde_json::from_value(json!([{
            "name": "db_9ztnk37i_1", "node": 1, "hostname": "n1", "state": "current",
            "services": ["db"], "left_by": [], "unnamed_target": "/data",
        }]))
        .unwrap();
        let db: Name = "db".parse().unwrap();
        let deployed = service("postgres", None);

        // The service in the file, and the number of notes. `None` is a refusal.
        for (name, image, volume, notes) in [
            ("db", "postgres:17", None, Some(0)),
            ("db", "postgres", Some("named"), Some(1)),
            ("pg", "postgres:17", None, None),
            ("pg", "postgres", Some("db_9ztnk37i_1"), Some(0)),
            ("pg", "postgres", Some("db_9ztnk37i_{{.Task.Slot}}"), Some(0)),
            ("web", "nginx", None, Some(0)),
        ] {
            let name: Name = name.parse().unwrap();
            let wanted = service(image, volume);
            let mut changes = vec![Change {
                name: &db,
                before: Some(&deployed),
                after: (name == db).then_some(&wanted),
            }];
            if name != db {
                changes.push(Change {
                    name: &name,
                    before: None,
                    after: Some(&wanted),
                });
            }

            let found = check_changes(&changes, &register).ok().map(|notes| notes.len());
            assert_eq!(found, notes, "{name} {image} {volume:?}");
        }
    }

    #[test]
    fn a_service_that_mounts_kept_volumes_by_their_template_can_be_renamed_again() {
        let register: Vec<RecordedCopy> = serde_json::from_value(json!([{
            "name": "db_9ztnk37i_1", "node": 1, "hostname": "n1", "state": "current",
            "services": ["second"], "left_by": [], "unnamed_target": "/data",
        }]))
        .unwrap();
        let spec = service("postgres", Some("db_9ztnk37i_{{.Task.Slot}}"));
        let changes = [
            Change {
                name: &"second".parse().unwrap(),
                before: Some(&spec),
                after: None,
            },
            Change {
                name: &"third".parse().unwrap(),
                before: None,
                after: Some(&spec),
            },
        ];
        assert_eq!(check_changes(&changes, &register).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn the_hint_covers_the_volumes_of_all_slots() {
        let (db, pg): (Name, Name) = ("db".parse().unwrap(), "pg".parse().unwrap());
        let spec = service("postgres", None);
        let changes = [(&db, Some(&spec), None), (&pg, None, Some(&spec))].map(|(name, before, after)| Change {
            name,
            before,
            after,
        });

        for (volumes, advice) in [
            (vec!["db_9ztnk37i_1"], "with the name db_9ztnk37i_1,"),
            (vec!["db_9ztnk37i_1", "db_9ztnk37i_2"], "db_9ztnk37i_{{.Task.Slot}}"),
            (vec![&"a".repeat(64), &"b".repeat(64)], "keep the name of db"),
        ] {
            let copies = Vec::from_iter(volumes.iter().map(|name| {
                json!({
                    "name": name, "node": 1, "hostname": "n1", "state": "current",
                    "services": ["db"], "left_by": [], "unnamed_target": "/data",
                })
            }));
            let register: Vec<RecordedCopy> = serde_json::from_value(copies.into()).unwrap();
            let hint = check_changes(&changes, &register).unwrap_err().hint;
            assert!(hint.contains(advice), "{hint}");
            let release = format!("netctl volume release db /data --node n1 --source {}", volumes[0]);
            assert!(hint.ends_with(&release), "{hint}");
        }
    }
}
