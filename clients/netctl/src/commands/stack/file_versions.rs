//! Chooses the [version](netd_swarm::file_versions) of each secret and config that a deployment uses.
//!
//! No version is removed before the stack is, so a rollback finds the one that it needs.

use std::collections::BTreeSet;

use model::{
    ApiError, Code,
    api::{FileKind, FileView},
    text::unquoted,
};
use netd_client::Client;
use netd_compose::Requests;
use netd_swarm::{
    file,
    file_versions::{Replacements, VERSION_OF_LABEL},
};
use serde_json::Value;

use super::{
    inventory::{Inventory, stack_of},
    plan::{Plan, name_of},
};

/// The labels of routes whose value is the name of a secret. A route may follow after a dot.
const ROUTE_LABELS: [&str; 2] = ["netd.https.certificate", "netd.https.password"];

/// The versions that a deployment replaces.
#[derive(Default)]
pub(super) struct Versions {
    pub(super) secrets: Replacements,
    configs: Replacements,
}

impl Versions {
    /// Returns a note for each service outside the plan that keeps a replaced version.
    pub(super) fn note_other_users(&self, cluster: &Inventory, plan: &Plan<'_>) -> Vec<String> {
        let mut affected = BTreeSet::from_iter(plan.services.iter().map(|planned| &planned.name));
        affected.extend(plan.pruned.iter().chain(&plan.earlier_jobs).map(|info| &info.name));

        let mut notes = Vec::new();
        for (kind, file) in &cluster.files {
            let replacements = match kind {
                FileKind::Secret => &self.secrets,
                FileKind::Config => &self.configs,
            };
            if replacements.contains_key(&file.name) {
                let others = file.services.iter().filter(|user| !affected.contains(user));
                notes.extend(others.map(|user| {
                    format!(
                        "{user} is not part of this deployment, and keeps other content in the {kind} {}",
                        file.name
                    )
                }));
            }
        }
        notes
    }
}

/// Gives each secret and config in `requests` its versioned name, and updates the services' references.
pub(super) async fn assign_versions(
    netd: &Client,
    cluster: &Inventory,
    requests: &mut Requests,
) -> Result<Versions, ApiError> {
    let mut versions = Versions::default();
    for (kind, bodies, replacements) in [
        (FileKind::Secret, &mut requests.secrets, &mut versions.secrets),
        (FileKind::Config, &mut requests.configs, &mut versions.configs),
    ] {
        // A file that has both `site` and `site.v2` means two objects.
        let declared = BTreeSet::from_iter(bodies.iter().map(|body| name_of(body).to_owned()));
        for body in bodies {
            let name = name_of(body).to_owned();
            let of_kind = cluster
                .files
                .iter()
                .filter(|(other, _)| *other == kind)
                .map(|(_, file)| file);
            let mut stored = Vec::from_iter(of_kind.filter(|file| version_number(&name, &file.name).is_some()));
            let mut taken = declared.clone();
            taken.extend(stored.iter().map(|file| file.name.clone()));
            // What the user has created under a name such as `staff.v2` is no version: `stack rm` must not remove it.
            stored.retain(|file| {
                file.name == name || (!declared.contains(&file.name) && stack_of(&file.labels).is_some())
            });

            let chosen = match find_same_content(netd, kind, body, &stored).await? {
                Some(same) => same,
                None if stored.is_empty() => name.clone(),
                None => next_name(&name, &taken),
            };
            let replaced = stored.iter().filter(|file| file.name != chosen);
            replacements.extend(replaced.map(|file| (file.name.clone(), chosen.clone())));
            if chosen == name {
                continue;
            }

            for service in &mut requests.services {
                rename_in_tasks(service, kind, &name, &chosen);
                if kind == FileKind::Secret {
                    rename_in_routes(service, &name, &chosen);
                }
            }
            body["Name"] = chosen.into();
            body["Labels"][VERSION_OF_LABEL] = name.into();
        }
    }
    Ok(versions)
}

/// Returns which version of `first` has the name `other`, if any.
fn version_number(first: &str, other: &str) -> Option<u32> {
    match other.strip_prefix(first)? {
        "" => Some(1),
        suffix => suffix.strip_prefix(".v")?.parse().ok(),
    }
}

fn next_name(first: &str, taken: &BTreeSet<String>) -> String {
    let newest = taken
        .iter()
        .filter_map(|name| version_number(first, name))
        .max()
        .unwrap_or(1);
    format!("{first}.v{}", u64::from(newest) + 1)
}

/// Returns the name of the stored version that has the content of `body`.
async fn find_same_content(
    netd: &Client,
    kind: FileKind,
    body: &Value,
    stored: &[&FileView],
) -> Result<Option<String>, ApiError> {
    // Most deployments leave the content unchanged, and then need one request.
    let mut candidates = stored.to_vec();
    candidates.sort_by_key(|file| file.services.is_empty());

    let mut body = body.clone();
    for candidate in candidates {
        body["Name"] = candidate.name.as_str().into();
        // A dry run under an existing name is invalid if the content differs.
        match file::dry_run(netd, kind, &body).await.map_err(ApiError::from) {
            Ok(()) => return Ok(Some(candidate.name.clone())),
            Err(e) if e.code == Code::Invalid => {}
            Err(e) => return Err(e),
        }
    }
    Ok(None)
}

fn rename_in_tasks(service: &mut Value, kind: FileKind, name: &str, version: &str) {
    let (pointer, key) = match kind {
        FileKind::Secret => ("/TaskTemplate/ContainerSpec/Secrets", "SecretName"),
        FileKind::Config => ("/TaskTemplate/ContainerSpec/Configs", "ConfigName"),
    };
    let references = service.pointer_mut(pointer).and_then(Value::as_array_mut);
    for reference in references
        .into_iter()
        .flatten()
        .filter(|reference| reference[key] == name)
    {
        reference[key] = version.into();
    }
}

fn rename_in_routes(service: &mut Value, name: &str, version: &str) {
    for pointer in ["/Labels", "/TaskTemplate/ContainerSpec/Labels"] {
        let labels = service.pointer_mut(pointer).and_then(Value::as_object_mut);
        for (key, value) in labels.into_iter().flatten() {
            let names_secret = ROUTE_LABELS.iter().any(|label| key.to_lowercase().starts_with(label));
            if names_secret && value.as_str().map(unquoted) == Some(name) {
                *value = version.into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_labels_of_passwords_and_certificates_follow_a_version() {
        for (key, value, expected) in [
            ("netd.https.password", "key", "key.v2"),
            ("netd.HTTPS.password.a.test/admin", "\"key\"", "key.v2"),
            ("netd.https.certificate.a.test", "key", "key.v2"),
            ("netd.https.password", "key2", "key2"),
            ("owner", "key", "key"),
        ] {
            let service_with = |value: &str| json!({"Labels": {key: value}, "TaskTemplate": {"ContainerSpec": {"Labels": {key: value}}}});
            let mut service = service_with(value);
            rename_in_routes(&mut service, "key", "key.v2");
            assert_eq!(service, service_with(expected));
        }
    }
}
