//! Creates, changes and removes the service `netd-proxy`, with its network and its secret.

use cluster::state::Command;
use model::{
    ApiError, Code, NetworkSpec, ServiceSpec,
    api::{FileKind, FileSpec, Payload},
    fields::ObjectPatch,
    https::PROXY,
    intent::ObjectKey,
};
use netd_https::{
    Secrets,
    acme::AccountKey,
    has_routes,
    proxy::{self, MARK},
};
use netd_lifecycle::ClusterMember;
use netd_manager::{Condition, Manager};

use super::stored::{Stored, write_secret};
use crate::{
    network_check,
    task_check::{self, CheckQuery},
};

async fn commit(m: &Manager, command: Command) -> Result<(), ApiError> {
    m.change(&Condition::None, async { Ok(command) }).await.map(drop)
}

/// Writes nothing if the service is as it should be.
pub(super) async fn reconcile(c: &ClusterMember, m: &Manager) -> Result<(), ApiError> {
    let (stored, name) = (Stored::read(m), proxy::name());
    if !has_routes(&stored.intent) {
        return remove(c, m, &stored).await;
    }
    let mut spec = proxy::wanted(&stored.intent)?;
    match proxy::find(&stored.intent) {
        Some(had) if had.spec == spec => Ok(()),
        Some(had) => {
            let checked = task_check::before_update(c, &name, &mut spec, &had.spec, CheckQuery::default()).await;
            if checked.is_err() {
                // A wrong image must not keep the proxy from the network of a new route.
                spec = ServiceSpec {
                    networks: spec.networks,
                    ..had.spec.clone()
                };
            }
            if spec != had.spec {
                spec.mark(&had.spec, had.changed);
                commit(
                    m,
                    Command::ReplaceService {
                        name,
                        spec,
                        seen: had.changed,
                    },
                )
                .await?;
            }
            checked.map_err(name_the_settings)
        }
        None => create(c, m, &stored, spec).await,
    }
}

fn name_the_settings(e: ApiError) -> ApiError {
    ApiError {
        hint: "check the cluster's settings https-image and https-constraints".into(),
        ..e
    }
}

async fn create(c: &ClusterMember, m: &Manager, stored: &Stored, mut spec: ServiceSpec) -> Result<(), ApiError> {
    let (intent, name) = (&stored.intent, proxy::name());
    if intent.services.contains_key(&name) {
        return Err(ApiError::new(
            Code::Conflict,
            "one of your services has that name",
            "create that service under another name",
        ));
    }
    task_check::before_create(c, &name, &mut spec, None, CheckQuery::default())
        .await
        .map_err(name_the_settings)?;
    for port in &spec.publish {
        m.port_free(*port).await?;
    }
    if stored.of_managers(AccountKey::SECRET).is_none() {
        write_secret(m, AccountKey::SECRET.into(), Some(AccountKey::generate()?)).await?;
    }
    let labels = std::collections::BTreeMap::from([(MARK.to_owned(), "true".to_owned())]);
    if intent.fields.is_removed(&name) {
        commit(
            m,
            Command::SetFields {
                patch: ObjectPatch::removed(&name, false),
                command: None,
            },
        )
        .await?;
    } else if !intent.networks.contains_key(&name) {
        // Clients with IPv6 reach only tasks that have it.
        let network = NetworkSpec {
            ipv6: true,
            labels: labels.clone(),
            ..NetworkSpec::default()
        };
        commit(m, network_check::creation(c, &name, network).await?).await?;
    }
    if stored.of_users(PROXY).is_none() {
        let data =
            Payload(b"The tasks of netd-proxy get their routes and certificates in place of this text.\n".to_vec());
        let spec = FileSpec {
            data,
            labels,
            ..FileSpec::default()
        };
        commit(
            m,
            Command::CreateFile {
                kind: FileKind::Secret,
                name: PROXY.into(),
                spec,
            },
        )
        .await?;
    }
    commit(m, Command::CreateService { name, spec }).await
}

/// Frees the ports with the last route. The network stays while anything else is on it.
async fn remove(c: &ClusterMember, m: &Manager, stored: &Stored) -> Result<(), ApiError> {
    let (intent, name) = (&stored.intent, proxy::name());
    if proxy::find(intent).is_some() {
        return commit(m, Command::RemoveService { name }).await;
    }
    let secret = stored.files.of(FileKind::Secret).get(PROXY);
    if !secret.is_some_and(|file| file.spec.labels.contains_key(MARK)) {
        return Ok(());
    }
    let vni = intent.networks.get(&name).map(|network| network.vni);
    let is_used = intent
        .services
        .values()
        .any(|service| service.networks().any(|network| *network == name))
        || cluster::view::endpoints(intent, &c.facts())
            .any(|e| Some(e.row.vni) == vni && e.row.service.as_ref() != Some(&name));
    if !is_used
        && intent
            .record(&ObjectKey::Network(name.clone()))
            .labels
            .contains_key(MARK)
    {
        commit(
            m,
            Command::SetFields {
                patch: ObjectPatch::removed(&name, true),
                command: None,
            },
        )
        .await?;
    }
    commit(
        m,
        Command::RemoveFile {
            kind: FileKind::Secret,
            name: PROXY.into(),
        },
    )
    .await
}
