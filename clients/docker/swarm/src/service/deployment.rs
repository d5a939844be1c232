//! Records on a stack's service which other services it replaces, and which may share its data.
//!
//! Renaming a service in a stack file leaves the old service running. A node therefore holds back a task that looks
//! like a second copy of a program on the same data (see docs/design/data-guard.md). If the rename also changes the
//! environment, the only sign of a copy is that the old service has left the stack file. Only the deploying client
//! knows that, so it records the [`Relation`] in the new service's annotations.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Name, ServiceSpec,
    api::{ChangeAnswer, ServiceInfo},
    data_sharing::{Program, Relation, are_similar, written_mounts},
    task_data::may_be_kept_for,
};
use netd_client::Client;
use serde_json::json;

/// What the client knows about the deployment that a create or an update belongs to.
#[derive(Debug, Clone, Default)]
pub struct Deployment {
    /// The services that the file is known to have.
    pub in_file: BTreeSet<Name>,
    /// The stack's other services.
    pub not_in_file: BTreeMap<Name, ServiceSpec>,
    /// The services that `--share-data` allows beside those of the file.
    pub may_share: BTreeMap<Name, ServiceSpec>,
}

impl Deployment {
    /// Updates the relations in `spec`, the next specification of the service `name`.
    pub(super) fn annotate(&self, name: &Name, spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) {
        self.record_replaced(name, spec, stored);
        self.record_sharers(name, spec);
    }

    /// Records the services outside the file that `spec` has become a copy of, and forgets those that are back in it.
    fn record_replaced(&self, name: &Name, spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) {
        let mut replaces = Relation::Replaces.read(spec);
        // Jobs are skipped: a later correction of the list would run the job again.
        if spec.job.is_none() {
            for (other, other_spec) in &self.not_in_file {
                if becomes_copy_of(stored, spec, other, other_spec) {
                    replaces.insert(other.clone());
                }
            }
        }
        replaces.retain(|other| other != name && !self.in_file.contains(other));
        Relation::Replaces.write(spec, &replaces);
    }

    /// Records the copies that `--share-data` allows.
    ///
    /// The permission outlasts the flag. Otherwise the next deployment would leave a pair that cannot restart.
    fn record_sharers(&self, name: &Name, spec: &mut ServiceSpec) {
        let mut shares_with = Relation::SharesWith.read(spec);
        for (other, other_spec) in &self.may_share {
            if other != name && may_be_copy_of(spec, other, other_spec) {
                shares_with.insert(other.clone());
            }
        }
        Relation::SharesWith.write(spec, &shares_with);
    }
}

/// Whether it is this change, from `stored` to `spec`, that makes the service a possible copy of `other`.
///
/// Two services that were similar before have been deployed beside each other on purpose. That no longer counts once
/// the service starts to write to the other's files.
fn becomes_copy_of(stored: Option<&ServiceSpec>, spec: &ServiceSpec, other: &Name, other_spec: &ServiceSpec) -> bool {
    if !may_be_copy_of(spec, other, other_spec) {
        return false;
    }
    match stored {
        Some(stored) if may_be_copy_of(stored, other, other_spec) => gains_files_of(stored, spec, other, other_spec),
        _ => true,
    }
}

/// Whether `spec` is similar to the service `other`, or runs its program on what could be one of its kept volumes.
///
/// Kept volumes appear in no specification, so they are recognised by their names.
pub fn may_be_copy_of(spec: &ServiceSpec, other: &Name, other_spec: &ServiceSpec) -> bool {
    let mounts_kept_volume = written_mounts(spec.run()).any(|mount| may_be_kept_for(other, &mount.source));
    are_similar(spec, other_spec)
        || (mounts_kept_volume && Program::of(spec).survives_rename_as(&Program::of(other_spec)))
}

/// Whether the update from `stored` to `spec` is the first to write to a source that the service `other` has too.
fn gains_files_of(stored: &ServiceSpec, spec: &ServiceSpec, other: &Name, other_spec: &ServiceSpec) -> bool {
    if written_mounts(stored.run()).any(|mount| writes_to(other_spec, &mount.source)) {
        return false;
    }

    written_mounts(spec.run())
        .map(|mount| mount.source.as_str())
        .filter(|source| !writes_to(stored, source))
        .any(|source| writes_to(other_spec, source) || may_be_kept_for(other, source))
}

fn writes_to(spec: &ServiceSpec, source: &str) -> bool {
    written_mounts(spec.run()).any(|mount| mount.source == source)
}

/// Takes `other` off the list of services that `service` replaces, since the file has turned out to have both.
pub async fn withdraw_replacement(netd: &Client, service: &ServiceInfo, other: &Name) -> Result<(), ApiError> {
    let mut replaces = Relation::Replaces.read(&service.service.spec);
    if !replaces.remove(other) {
        return Ok(());
    }

    let patch = json!({"annotations": {Relation::Replaces.annotation(): Relation::value(&replaces)}});
    let path = format!("/v1/services/{}?resolve_image=false&check_mounts=false", service.name);
    netd.patch::<ChangeAnswer>(&path, &patch).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn on_data(image: &str) -> ServiceSpec {
        let spec = json!({"run": {"image": image, "mounts": [{"source": "data", "target": "/data"}]}});
        serde_json::from_value(spec).unwrap()
    }

    fn without_db_and_web() -> Deployment {
        Deployment {
            not_in_file: [(name("db"), on_data("postgres:16")), (name("web"), on_data("nginx"))].into(),
            ..Deployment::default()
        }
    }

    fn deploy(deployment: &Deployment, mut spec: ServiceSpec, stored: Option<&ServiceSpec>) -> ServiceSpec {
        deployment.annotate(&name("postgres"), &mut spec, stored);
        spec
    }

    #[test]
    fn a_new_service_replaces_a_similar_one_until_the_file_has_both() {
        let created = deploy(&without_db_and_web(), on_data("postgres:17"), None);
        assert_eq!(Relation::Replaces.read(&created), [name("db")].into());
        assert_eq!(deploy(&without_db_and_web(), created.clone(), Some(&created)), created);

        let with_db = Deployment {
            in_file: [name("db")].into(),
            ..Deployment::default()
        };
        assert_eq!(
            deploy(&with_db, created.clone(), Some(&created)),
            on_data("postgres:17")
        );
    }

    #[test]
    fn a_service_on_the_kept_volume_of_its_former_self_replaces_it() {
        let without_mounts = serde_json::from_value(json!({"run": {"image": "postgres:16"}})).unwrap();
        let deployment = Deployment {
            not_in_file: [(name("db"), without_mounts)].into(),
            ..Deployment::default()
        };
        for (source, replaced) in [
            ("db_9ztnk37i_1", 1),
            ("db_9ztnk37i_{{.Task.Slot}}", 1),
            ("db_data", 0),
            ("data", 0),
        ] {
            let mut spec = on_data("postgres:17");
            spec.run_mut().mounts[0].source = source.to_owned();
            let created = deploy(&deployment, spec, None);
            assert_eq!(Relation::Replaces.read(&created).len(), replaced, "{source}");
        }
    }

    #[test]
    fn an_update_replaces_only_a_service_that_it_has_become_similar_to() {
        for (image_before, replaced) in [("postgres:16", 0), ("mysql", 1)] {
            let updated = deploy(
                &without_db_and_web(),
                on_data("postgres:17"),
                Some(&on_data(image_before)),
            );
            assert_eq!(Relation::Replaces.read(&updated).len(), replaced, "{image_before}");
        }
    }

    #[test]
    fn an_update_that_turns_to_the_volume_of_a_former_service_replaces_it() {
        for source_before in ["db_restore", "db_9ztnk37i_1", "external"] {
            let mut stored = on_data("postgres:17");
            stored.run_mut().mounts[0].source = source_before.to_owned();
            let updated = deploy(&without_db_and_web(), on_data("postgres:17"), Some(&stored));
            assert_eq!(Relation::Replaces.read(&updated).len(), 1, "{source_before}");
        }
    }

    #[test]
    fn a_pair_that_shares_a_volume_may_share_another_one() {
        let stored = on_data("shop");
        let mut with_cache = stored.clone();
        let cache = serde_json::from_value(json!({"source": "cache", "target": "/cache"})).unwrap();
        with_cache.run_mut().mounts.push(cache);
        let deployment = Deployment {
            not_in_file: [(name("worker"), with_cache.clone())].into(),
            ..Deployment::default()
        };
        assert_eq!(deploy(&deployment, with_cache.clone(), Some(&stored)), with_cache);
    }

    #[test]
    fn a_permission_names_the_similar_services_and_lasts() {
        let with_flag = Deployment {
            may_share: without_db_and_web().not_in_file,
            ..Deployment::default()
        };
        let created = deploy(&with_flag, on_data("postgres"), None);
        assert_eq!(Relation::SharesWith.read(&created), [name("db")].into());
        assert_eq!(deploy(&Deployment::default(), created.clone(), Some(&created)), created);
    }
}
