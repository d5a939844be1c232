//! Keeps `docker stack deploy` from going back to an earlier version of a secret or config.
//!
//! The leader's deployments store a changed file under the next of the names `NAME`, `NAME.v2`, `NAME.v3` and so on.

use model::{
    STACK_LABEL,
    api::{FileKind, FileView},
};
use netd_client::Client;
use netd_deployments::deploy::VERSION_OF_LABEL;
use serde_json::Value;

use crate::{Error, Result, json};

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
