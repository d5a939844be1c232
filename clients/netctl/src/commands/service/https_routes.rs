//! `netctl service publish` and `unpublish` with `https://NAME`.
//!
//! A *route* in a service's spec makes netd's HTTPS proxy forward a public name to one port of that
//! service.

use std::collections::BTreeSet;

use model::{
    ApiError, Code, Name, Proto, ServiceSpec,
    api::{ChangeAnswer, ServiceView},
    https::{self as label, PROXY},
    spec::HttpsRoute,
};
use serde_json::json;

use crate::{
    CommandResult,
    commands::https,
    context::{Context, WaitArgs},
    output::stderr,
    wait::Poller,
};

/// How long to wait for new tasks to listen, if the user gives no port.
const PORT_DETECTION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Returns `service` if given. Otherwise finds the service that has the public `name`, or the only service.
async fn find_service(cx: &Context, service: Option<&str>, name: &str) -> Result<ServiceView, ApiError> {
    if let Some(service) = service {
        return cx
            .client
            .get(&format!("/v1/services/{}", service.parse::<Name>()?))
            .await;
    }

    let mut services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
    services.retain(|view| view.name.as_str() != PROXY);
    if let [only] = services.as_slice() {
        return Ok(only.clone());
    }
    match services
        .iter()
        .find(|view| view.service.spec.fields.https.contains_key(name))
    {
        Some(view) => Ok(view.clone()),
        None => Err(ApiError::new(
            Code::Invalid,
            format!("no service has https://{name}, so name one before it"),
            "netctl service ls",
        )),
    }
}

/// Returns the one TCP port on which the service's tasks listen. Fails if there are several, or none in
/// time.
async fn detect_port(cx: &Context, service: &Name, name: &str, wait: &WaitArgs) -> Result<u16, ApiError> {
    let mut poller = Poller::new(wait.timeout.min(PORT_DETECTION_TIMEOUT));
    loop {
        let view: ServiceView = cx.client.get(&format!("/v1/services/{service}")).await?;
        let listening = view.backends.iter().flat_map(|backend| &backend.listening);
        let ports = BTreeSet::from_iter(
            listening
                .filter(|(proto, _)| *proto == Proto::Tcp)
                .map(|(_, port)| *port),
        );

        let found = match Vec::from_iter(&ports)[..] {
            [port] => return Ok(*port),
            [] if poller.wait().await => continue,
            [] => "no TCP port that other tasks can reach".to_owned(),
            ref several => format!("the ports {several:?}"),
        };
        let hint = format!(
            "netctl service publish {service} https://{name}={}",
            ports.first().unwrap_or(&8080)
        );
        return Err(ApiError::new(
            Code::Invalid,
            format!("the tasks of {service} listen on {found}"),
            hint,
        ));
    }
}

/// Sets the route of `name`, or removes it for `None`. Refuses to contradict a route that a label defines.
async fn store_route(
    cx: &Context,
    service: &Name,
    spec: &ServiceSpec,
    name: &str,
    route: Option<&HttpsRoute>,
) -> Result<ChangeAnswer, ApiError> {
    // An invalid label defines no route, so there is nothing to contradict.
    let labelled = label::routes_from_labels(spec).unwrap_or_default();
    if labelled.contains_key(name) && labelled.get(name) != route {
        let message = format!("https://{name} comes from the label {} of {service}", label::LABEL);
        return Err(ApiError::new(
            Code::Conflict,
            message,
            "change that label, or the file that sets it",
        ));
    }

    // In a merge patch, `null` removes the route.
    let route = route.map(|route| json!({"port": route.port, "certificate": route.certificate}));
    cx.client
        .patch(&format!("/v1/services/{service}"), &json!({"https": {name: route}}))
        .await
}

/// Adds or changes a route, and waits until it is served. An omitted port or certificate keeps its value.
///
/// An empty `certificate` drops the user's own, so that netd orders one.
pub(super) async fn publish(
    cx: &Context,
    service: Option<&str>,
    url: &str,
    certificate: Option<&str>,
    wait: &WaitArgs,
) -> CommandResult {
    let (name, port) = label::parse_route(url)?;
    let view = find_service(cx, service, &name).await?;

    let existing = view.service.spec.fields.https.get(&name);
    let port = match port.or(existing.map(|existing| existing.port)) {
        Some(port) => port,
        None => detect_port(cx, &view.name, &name, wait).await?,
    };
    let certificate = certificate
        .or(existing.and_then(|existing| existing.certificate.as_deref()))
        .filter(|secret| !secret.is_empty());
    let route = HttpsRoute::new(port, certificate.map(str::to_owned));
    store_route(cx, &view.name, &view.service.spec, &name, Some(&route)).await?;

    let has_listener = view
        .backends
        .iter()
        .any(|backend| backend.listening.contains(&(Proto::Tcp, port)));
    if !has_listener {
        stderr(&format!(
            "warning: no task of {} listens on port {port} now\n",
            view.name
        ));
    }

    let state = https::retry_order(cx, &name).await?;
    if wait.detach {
        return cx.out.print_result(
            &format!(
                "https://{name} -> {}:{port}; not waiting for its certificate",
                view.name
            ),
            view.name.as_str(),
            &state,
        );
    }
    let state = https::wait_until_served(cx, wait, &state).await?;
    cx.out
        .print_result(&https::describe_route(&state), view.name.as_str(), &state)
}

/// Removes a route, and waits until the proxy has dropped it.
pub(super) async fn unpublish(cx: &Context, service: Option<&str>, url: &str, wait: &WaitArgs) -> CommandResult {
    let (name, _) = label::parse_route(url)?;
    let view = find_service(cx, service, &name).await?;
    if !view.service.spec.fields.https.contains_key(&name) {
        return Err(ApiError::new(
            Code::NotFound,
            format!("https://{name} does not lead to {}", view.name),
            "netctl https ls",
        ));
    }

    let changed = store_route(cx, &view.name, &view.service.spec, &name, None).await?;
    let mut poller = Poller::new(wait.timeout);
    while !wait.detach && proxy_revision(cx).await? < changed.revision {
        if !poller.wait().await {
            return Err(crate::wait::not_converged(
                format!("https://{name} is removed, but a task of {PROXY} may still serve it"),
                "netctl status",
            ));
        }
    }

    cx.out.print_result(
        &format!("https://{name} no longer leads to {}", view.name),
        view.name.as_str(),
        &changed,
    )
}

async fn proxy_revision(cx: &Context) -> Result<u64, ApiError> {
    let proxy: model::api::ProxyView = cx.client.get("/v1/https/proxy").await?;
    Ok(proxy.revision)
}
