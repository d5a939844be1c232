//! Versions the secrets and configs of a Compose project.
//!
//! Stored content never changes, so a changed file is stored under the next of the names `NAME`, `NAME.v2`,
//! `NAME.v3` and so on. A hash in the name would let readers guess a secret.

use model::{ApiError, Code, api::FileKind};
use netd_client::Client;
use netd_compose::Requests;
use netd_swarm::file;
use serde_json::Value;

use super::{inventory::Inventory, plan::name_of};
use crate::CommandResult;

/// Gives each secret and config in `requests` its versioned name, and updates the services' references.
pub(super) async fn assign_versions(netd: &Client, cluster: &Inventory, requests: &mut Requests) -> CommandResult {
    for (kind, bodies, list_key, name_key) in [
        (FileKind::Secret, &mut requests.secrets, "Secrets", "SecretName"),
        (FileKind::Config, &mut requests.configs, "Configs", "ConfigName"),
    ] {
        let pointer = format!("/TaskTemplate/ContainerSpec/{list_key}");
        for body in bodies {
            let name = name_of(body).to_owned();
            choose_versioned_name(netd, cluster, kind, body).await?;

            let lists = requests
                .services
                .iter_mut()
                .filter_map(|service| service.pointer_mut(&pointer)?.as_array_mut());
            for reference in lists.flatten().filter(|reference| reference[name_key] == name) {
                reference[name_key] = body["Name"].clone();
            }
        }
    }
    Ok(())
}

/// Names `body` after the stored version with the same content, or else after the next free version.
async fn choose_versioned_name(netd: &Client, cluster: &Inventory, kind: FileKind, body: &mut Value) -> CommandResult {
    let name = name_of(body).to_owned();
    let version = |other: &str| match other.strip_prefix(&name)? {
        "" => Some(1),
        suffix => suffix.strip_prefix(".v")?.parse::<u32>().ok(),
    };

    let mut newest = 0;
    for (_, stored) in cluster.files.iter().filter(|(stored_kind, _)| *stored_kind == kind) {
        let Some(version) = version(&stored.name) else { continue };
        body["Name"] = stored.name.as_str().into();
        // A dry run under an existing name is invalid if the content differs.
        match file::dry_run(netd, kind, body).await.map_err(ApiError::from) {
            Err(e) if e.code == Code::Invalid => newest = newest.max(u64::from(version)),
            same_or_failed => return same_or_failed,
        }
    }

    if newest > 0 {
        body["Name"] = format!("{name}.v{}", newest + 1).into();
    }
    Ok(())
}
