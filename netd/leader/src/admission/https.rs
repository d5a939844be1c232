//! Admits the HTTPS routes of a service.

use model::{
    ApiError, Code, Name, ServiceSpec,
    https::{PROXY, follow_labels, has_dormant_labels, has_routes, routes_of},
};
use netd_https::{
    Secrets as _,
    check::{self, TakenRoutes},
    proxy,
};
use netd_util::{clock::unix_secs, shell::Word};

use super::LeaderState;
use crate::https::stored::Stored;

/// Turns the labels of `spec` into routes, and checks them.
///
/// Unlike [`admit`], it does not require the secrets of certificates and passwords, which a deployment may still create.
pub async fn preview(
    state: LeaderState<'_>,
    name: &Name,
    spec: &mut ServiceSpec,
    taken: TakenRoutes,
) -> Result<(), ApiError> {
    let intent = state.intent();
    let empty_spec = ServiceSpec::default();
    let stored_spec = intent.services.get(name).map_or(&empty_spec, |service| &service.spec);
    let plain_routes_before = spec.https.clone();
    let other_routes_before = spec.https_routes.clone();
    follow_labels(spec, stored_spec)?;

    // A stored service may have HTTPS labels that never acted. Such dormant labels must not block an update, so
    // they become routes only once those are valid.
    if has_dormant_labels(spec, stored_spec) && check_routes_and_secrets(state, name, spec).await.is_err() {
        spec.https = plain_routes_before;
        spec.https_routes = other_routes_before;
    }
    // A choice must not outlast its route, or it would open a later one.
    let is_open = |key: &String| spec.https_routes.get(key).is_some_and(|route| route.password.is_none());
    spec.https_without_password.retain(is_open);
    model::https::moves::note_taken_routes(&intent, name, spec);
    check_routes(state, name, spec, taken).await
}

async fn check_routes(
    state: LeaderState<'_>,
    name: &Name,
    spec: &ServiceSpec,
    taken: TakenRoutes,
) -> Result<(), ApiError> {
    let intent = state.intent();
    check::validate_service(&intent, name, spec, taken)?;

    // The cluster's first route creates the proxy, whose ports must be free.
    if has_routes(spec) && !netd_https::has_routes(&intent) && proxy::find(&intent).is_none() {
        let proxy = proxy::initial_spec()?;
        for port in &proxy.publish {
            state
                .manager
                .check_port_free(name, &proxy, *port, &[])
                .await
                .map_err(|e| ApiError {
                    message: format!("{PROXY} cannot serve HTTPS: {}", e.message),
                    ..e
                })?;
        }
    }
    Ok(())
}

/// Completes and fully checks the routes of a new or changed service.
pub async fn admit(
    state: LeaderState<'_>,
    name: &Name,
    spec: &mut ServiceSpec,
    taken: TakenRoutes,
) -> Result<(), ApiError> {
    preview(state, name, spec, taken).await?;
    check_secrets(state, name, spec)
}

/// Warns of passwords that are probably not what the user has meant. The cluster's first route also warns if only one
/// node will serve it.
pub fn warnings(state: LeaderState<'_>, name: &Name, spec: &ServiceSpec) -> Vec<String> {
    if !has_routes(spec) {
        return Vec::new();
    }
    let stored = state.with(Stored::of);
    let mut warnings = check::password_warnings(&stored.intent, &stored, name, spec);
    if !netd_https::has_routes(&stored.intent) {
        warnings.extend(proxy::check_redundancy(&stored.intent).map(|problem| problem.to_string()));
    }
    warnings
}

/// Checks that the routes of a service's previous specification are still valid.
pub async fn admit_rollback(state: LeaderState<'_>, name: &Name, previous: &ServiceSpec) -> Result<(), ApiError> {
    // The general check does not print an unknown secret's name, since the user may have typed a password there.
    // A name that was stored has been a secret's name, so it is safe to print.
    let stored = state.with(Stored::of);
    for (key, route) in routes_of(previous) {
        if let Some(secret) = route.password.filter(|secret| stored.of_users(secret).is_none()) {
            return Err(ApiError::new(
                Code::Conflict,
                format!("https://{key} would get its passwords from the secret {secret}, which has been removed"),
                format!("netctl secret create {} FILE", Word(&secret)),
            ));
        }
    }
    check_routes_and_secrets(state, name, previous).await
}

async fn check_routes_and_secrets(state: LeaderState<'_>, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    check_routes(state, name, spec, TakenRoutes::Refuse).await?;
    check_secrets(state, name, spec)
}

pub fn check_secrets(state: LeaderState<'_>, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    if !has_routes(spec) {
        return Ok(());
    }
    let stored = state.with(Stored::of);
    check::validate_secrets(&stored.intent, &stored, name, spec, unix_secs())
}
