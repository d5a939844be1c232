//! Chooses the versions of a stack's secrets and configs.
//!
//! Stored content never changes, so new content gets the next of the names `NAME`, `NAME.v2`, `NAME.v3` and so on. A hash
//! in the name would let readers guess a secret. No version goes before its stack, so a rollback finds its own.

use std::collections::BTreeMap;

use model::{
    STACK_LABEL, ServiceSpec,
    api::{FileKind, FileSpec},
    https::{routes_of, set_route},
    text::unquoted,
};

/// On a later version, holds the name of the first. A user may also have chosen a name such as `site.v2`.
pub const VERSION_OF_LABEL: &str = "netd.stack.version-of";

/// The labels of routes whose value is the name of a secret. A route may follow after a dot.
const ROUTE_LABELS: [&str; 2] = ["netd.https.certificate", "netd.https.password"];

/// Returns the name of the version with the content of `declared[name]`, and those of the other versions.
///
/// `declared` has the stack's files of one kind, and `stored` at least the cluster's whose names begin with `name`.
pub fn choose_version<'a>(
    name: &str,
    declared: &BTreeMap<String, FileSpec>,
    stored: impl IntoIterator<Item = (&'a String, &'a FileSpec)>,
) -> (String, Vec<String>) {
    let number = |other: &str| match other.strip_prefix(name)? {
        "" => Some(1),
        suffix => suffix.strip_prefix(".v")?.parse::<u32>().ok(),
    };
    let mut versions = Vec::from_iter(stored.into_iter().filter(|(other, _)| number(other).is_some()));
    let taken = versions.iter().map(|(other, _)| *other).chain(declared.keys());
    let newest = taken.filter_map(|other| number(other)).max().unwrap_or(1);

    // What the user has created or declared under a name such as `staff.v2` is no version.
    versions.retain(|(other, file)| {
        *other == name || (!declared.contains_key(*other) && file.labels.contains_key(STACK_LABEL))
    });
    let wanted = &declared[name];
    let same = versions
        .iter()
        .find(|(_, file)| file.data == wanted.data && file.template == wanted.template);
    let chosen = match same {
        Some((same, _)) => (*same).clone(),
        None if versions.is_empty() => name.to_owned(),
        None => format!("{name}.v{}", u64::from(newest) + 1),
    };

    let others = versions.into_iter().map(|(other, _)| other.clone());
    let others = others.filter(|other| *other != chosen).collect();
    (chosen, others)
}

/// Makes `spec` refer to the `chosen` version of the file `name`. Its routes also leave the `others`.
pub fn replace_versions(spec: &mut ServiceSpec, kind: FileKind, name: &str, chosen: &str, others: &[String]) {
    if let Some(run) = &mut spec.run {
        let references = match kind {
            FileKind::Secret => &mut run.secrets,
            FileKind::Config => &mut run.configs,
        };
        for reference in references
            .iter_mut()
            .filter(|file| file.source == name && name != chosen)
        {
            // The default is the name of the source, which would move the file.
            reference.target.get_or_insert_with(|| name.to_owned());
            chosen.clone_into(&mut reference.source);
        }
    }
    if kind == FileKind::Config {
        return;
    }

    let container_labels = spec.run.iter_mut().flat_map(|run| &mut run.container_labels);
    for (key, value) in spec.labels.iter_mut().chain(container_labels) {
        let names_secret = || ROUTE_LABELS.iter().any(|label| key.to_lowercase().starts_with(label));
        if name != chosen && unquoted(value) == name && names_secret() {
            chosen.clone_into(value);
        }
    }
    for (key, route) in routes_of(spec) {
        let mut next = route.clone();
        for secret in next.password.iter_mut().chain(&mut next.certificate) {
            if secret == name || others.contains(secret) {
                chosen.clone_into(secret);
            }
        }
        if next != route {
            set_route(spec, &key, next);
        }
    }
}
