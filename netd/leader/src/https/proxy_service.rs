//! Creates, updates and removes the service `netd-proxy`, with the network and the secret of the same name.
//!
//! The proxy exists while any service has an HTTPS route. The HTTPS controller calls [`reconcile`] after each
//! change of the log. The label [`OWNER_ANNOTATION`] tells netd's objects from a user's, which are never removed.

use std::collections::BTreeMap;

use cluster::state::Command;
use model::{
    ApiError, Code, Intent, NetworkSpec, ServiceSpec,
    api::{FileKind, FileSpec, Payload},
    fields::ObjectPatch,
    https::PROXY,
    intent::{ObjectKey, Service},
};
use netd_https::{
    Secrets,
    acme::AccountKey,
    has_routes, placeholder,
    proxy::{self, OWNER_ANNOTATION},
};
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;

use super::stored::Stored;
use crate::{
    log_writes::{commit, write_secret},
    network_check,
    task_check::{self, CheckQuery},
};

/// The stored content of the proxy's secret. See [`Stored::insert_bundle`] for what the tasks receive.
const PLACEHOLDER: &[u8] = b"The tasks of netd-proxy get their routes and certificates in place of this text.\n";

/// Brings the proxy in line with the routes and settings. Writes nothing if it matches them already.
pub(super) async fn reconcile(member: &ClusterMember, manager: &Manager) -> Result<(), ApiError> {
    let stored = Stored::read(manager);
    if !has_routes(&stored.intent) {
        return remove_proxy(member, manager, &stored).await;
    }

    if stored.of_managers(placeholder::SECRET).is_none() {
        write_secret(manager, placeholder::SECRET.into(), Some(placeholder::generate()?)).await?;
    }

    let wanted = proxy::desired_spec(&stored.intent)?;
    match proxy::find(&stored.intent) {
        Some(current) if current.spec == wanted => Ok(()),
        Some(current) => update_proxy(member, manager, current, wanted).await,
        None => create_proxy(member, manager, &stored, wanted).await,
    }
}

async fn update_proxy(
    member: &ClusterMember,
    manager: &Manager,
    current: &Service,
    mut spec: ServiceSpec,
) -> Result<(), ApiError> {
    let name = proxy::name();
    let checked = task_check::before_update(member, &name, &mut spec, &current.spec, CheckQuery::default()).await;
    if checked.is_err() {
        // Update the networks anyway: a wrong image must not keep the proxy from reaching a new route's service.
        spec = ServiceSpec {
            networks: spec.networks,
            ..current.spec.clone()
        };
    }

    if spec != current.spec {
        spec.mark(&current.spec, current.changed);
        let command = Command::ReplaceService {
            name,
            spec,
            seen: current.changed,
        };
        commit(manager, command).await?;
    }
    checked.map_err(with_settings_hint)
}

/// Creates the service after everything that it needs. Skips what an interrupted attempt has created.
async fn create_proxy(
    member: &ClusterMember,
    manager: &Manager,
    stored: &Stored,
    mut spec: ServiceSpec,
) -> Result<(), ApiError> {
    let name = proxy::name();
    if stored.intent.services.contains_key(&name) {
        return Err(ApiError::new(
            Code::Conflict,
            "one of your services has that name",
            "create that service under another name",
        ));
    }
    task_check::before_create(member, &name, &mut spec, None, CheckQuery::default())
        .await
        .map_err(with_settings_hint)?;
    for port in &spec.publish {
        manager.check_port_free(&name, &spec, *port, &[]).await?;
    }

    if stored.of_managers(AccountKey::SECRET).is_none() {
        write_secret(manager, AccountKey::SECRET.into(), Some(AccountKey::generate()?)).await?;
    }
    ensure_network(member, manager, &stored.intent).await?;
    if stored.of_users(PROXY).is_none() {
        create_placeholder_secret(manager).await?;
    }
    commit(manager, Command::CreateService { name, spec }).await
}

/// Creates the proxy's network, or takes back its pending removal.
async fn ensure_network(member: &ClusterMember, manager: &Manager, intent: &Intent) -> Result<(), ApiError> {
    let name = proxy::name();
    if intent.fields.is_removed(&name) {
        return set_network_removed(manager, false).await;
    }
    if intent.networks.contains_key(&name) {
        return Ok(());
    }

    let spec = NetworkSpec {
        // IPv6 clients can reach only tasks that have an IPv6 address.
        ipv6: true,
        labels: owner_labels(),
        ..NetworkSpec::default()
    };
    commit(manager, network_check::prepare_creation(member, &name, spec).await?).await
}

async fn create_placeholder_secret(manager: &Manager) -> Result<(), ApiError> {
    let command = Command::CreateFile {
        kind: FileKind::Secret,
        name: PROXY.into(),
        spec: FileSpec {
            data: Payload(PLACEHOLDER.to_vec()),
            labels: owner_labels(),
            ..FileSpec::default()
        },
    };
    commit(manager, command).await
}

/// Removes the service, which frees its ports. The next call removes the secret, and the network unless
/// something else uses it.
async fn remove_proxy(member: &ClusterMember, manager: &Manager, stored: &Stored) -> Result<(), ApiError> {
    let intent = &stored.intent;
    let name = proxy::name();
    if proxy::find(intent).is_some() {
        return commit(manager, Command::RemoveService { name }).await;
    }

    // The secret is removed last, so without it there is nothing left to clean up.
    let secret = stored.files.of(FileKind::Secret).get(PROXY);
    if !secret.is_some_and(|file| file.spec.labels.contains_key(OWNER_ANNOTATION)) {
        return Ok(());
    }

    let owns_network = intent
        .record(&ObjectKey::Network(name))
        .labels
        .contains_key(OWNER_ANNOTATION);
    if owns_network && !is_network_used_by_others(member, intent) {
        set_network_removed(manager, true).await?;
    }
    let command = Command::RemoveFile {
        kind: FileKind::Secret,
        name: PROXY.into(),
    };
    commit(manager, command).await
}

/// Whether a service, or an endpoint that is not a task of the proxy, is attached to the proxy's network.
fn is_network_used_by_others(member: &ClusterMember, intent: &Intent) -> bool {
    let name = proxy::name();
    let mut attached = intent.services.values().flat_map(Service::networks);
    if attached.any(|network| *network == name) {
        return true;
    }

    let vni = intent.networks.get(&name).map(|network| network.vni);
    cluster::view::endpoints(intent, &member.facts())
        .any(|endpoint| Some(endpoint.row.vni) == vni && endpoint.row.service.as_ref() != Some(&name))
}

async fn set_network_removed(manager: &Manager, removed: bool) -> Result<(), ApiError> {
    let patch = ObjectPatch::removed(&proxy::name(), removed);
    commit(manager, Command::SetFields { patch, command: None }).await
}

fn owner_labels() -> BTreeMap<String, String> {
    BTreeMap::from([(OWNER_ANNOTATION.to_owned(), "true".to_owned())])
}

fn with_settings_hint(error: ApiError) -> ApiError {
    ApiError {
        hint: "check the cluster's settings https-image and https-constraints".into(),
        ..error
    }
}
