//! The versions of a stack's secrets and configs.
//!
//! Stored content never changes, so `netctl stack deploy` stores a changed file under the next of the names `NAME`,
//! `NAME.v2`, `NAME.v3` and so on. A hash in the name would let readers guess a secret.

use std::collections::BTreeMap;

use model::{
    STACK_LABEL, ServiceSpec,
    api::{FileKind, FileView},
    https::{routes_of, set_route},
};
use netd_client::Client;
use serde_json::Value;

use crate::{Error, Result, json};

/// On a later version, holds the name of the first. A user may also have chosen a name such as `site.v2`.
pub const VERSION_OF_LABEL: &str = "netd.stack.version-of";

/// By the name of each other version, the name of the one that is deployed.
pub type Replacements = BTreeMap<String, String>;

/// Gives the routes of `spec` the deployed versions of their passwords and certificates.
pub fn replace_in_routes(spec: &mut ServiceSpec, replacements: &Replacements) {
    for (key, route) in routes_of(spec) {
        let mut next = route.clone();
        for secret in next.password.iter_mut().chain(&mut next.certificate) {
            if let Some(deployed) = replacements.get(secret) {
                secret.clone_from(deployed);
            }
        }
        if next != route {
            set_route(spec, &key, next);
        }
    }
}

/// Refuses a request of `docker stack deploy` for a secret or config that a later version has replaced.
///
/// That command knows only the first name, and would give its services the old content. A warning would not do, since
/// it prints none for a new service.
pub async fn refuse_replaced(netd: &Client, kind: FileKind, body: &Value) -> Result<()> {
    let stack = json::field(body, "Labels")[STACK_LABEL].as_str();
    let Some(stack) = stack.filter(|_| !json::field(body, "Data").is_null()) else {
        return Ok(());
    };
    let name = json::field(body, "Name").as_str().unwrap_or_default();

    let files: Vec<FileView> = netd.get(&format!("/v1/{kind}s")).await?;
    let is_first_in_use = files.iter().any(|file| file.name == name && !file.services.is_empty());
    let has_label = |file: &FileView, key: &str, value: &str| file.labels.get(key).is_some_and(|own| own == value);
    // If no version is in use, `--prune` may just have removed the service that had the later one.
    let replacement = files
        .iter()
        .filter(|file| has_label(file, VERSION_OF_LABEL, name) && has_label(file, STACK_LABEL, stack))
        .filter(|file| !file.services.is_empty() || !is_first_in_use)
        .max_by_key(|file| (!file.services.is_empty(), file.created));
    match replacement {
        Some(FileView { name: later, .. }) => Err(Error::invalid_argument(format!(
            "netctl has replaced the {kind} {name} by {later}. Deploy with `netctl stack deploy`, which takes any \
             content, or keep the present one with `name: {later}` in the stack file"
        ))),
        None => Ok(()),
    }
}
