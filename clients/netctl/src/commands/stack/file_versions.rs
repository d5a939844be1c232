//! Gives a changed secret or config of a Compose project the next name, since stored content never changes.

use model::{ApiError, Code, api::FileKind};
use netd_client::Client;
use netd_compose::Requests;
use netd_swarm::file;
use serde_json::Value;

use super::{inventory::Inventory, plan::name_in};
use crate::Run;

pub(super) async fn choose(netd: &Client, cluster: &Inventory, requests: &mut Requests) -> Run {
    for (kind, bodies, list, field) in [
        (FileKind::Secret, &mut requests.secrets, "Secrets", "SecretName"),
        (FileKind::Config, &mut requests.configs, "Configs", "ConfigName"),
    ] {
        let pointer = format!("/TaskTemplate/ContainerSpec/{list}");
        for body in bodies {
            let name = name_in(body).to_owned();
            rename(netd, cluster, kind, body).await?;
            let lists = requests
                .services
                .iter_mut()
                .filter_map(|service| service.pointer_mut(&pointer)?.as_array_mut());
            for reference in lists.flatten().filter(|reference| reference[field] == name) {
                reference[field] = body["Name"].clone();
            }
        }
    }
    Ok(())
}

/// Counts `NAME`, `NAME.v2` and so on. A hash in the name would let readers guess a secret.
async fn rename(netd: &Client, cluster: &Inventory, kind: FileKind, body: &mut Value) -> Run {
    let name = name_in(body).to_owned();
    let version = |other: &str| match other.strip_prefix(&name)? {
        "" => Some(1),
        suffix => suffix.strip_prefix(".v")?.parse::<u32>().ok(),
    };
    let mut newest = 0;
    for (_, stored) in cluster.files.iter().filter(|(its_kind, _)| *its_kind == kind) {
        let Some(version) = version(&stored.name) else { continue };
        body["Name"] = stored.name.as_str().into();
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
