//! `netctl service publish` and `unpublish` with `https://NAME`.

use std::collections::BTreeSet;

use model::{
    ApiError, Code, Name, Proto, ServiceSpec,
    api::{ChangeAnswer, ServiceView},
    https::{self as label, PROXY},
    spec::HttpsRoute,
};
use serde_json::json;

use crate::{
    Run,
    commands::https,
    context::{Context, WaitArgs},
    output::stderr,
    wait::Poller,
};

/// The named service; else the one that has the name; else the only one.
async fn find(cx: &Context, service: Option<&str>, name: &str) -> Result<ServiceView, ApiError> {
    if let Some(service) = service {
        return cx
            .client
            .get(&format!("/v1/services/{}", service.parse::<Name>()?))
            .await;
    }
    let mut all: Vec<ServiceView> = cx.client.get("/v1/services").await?;
    all.retain(|view| view.name.as_str() != PROXY);
    match all
        .iter()
        .find(|view| all.len() == 1 || view.service.spec.fields.https.contains_key(name))
    {
        Some(view) => Ok(view.clone()),
        None => Err(ApiError::new(
            Code::Invalid,
            format!("no service has https://{name}, so name one before it"),
            "netctl service ls",
        )),
    }
}

/// Tasks that have just started may not listen yet.
async fn only_port(cx: &Context, service: &Name, name: &str, wait: &WaitArgs) -> Result<u16, ApiError> {
    let mut poller = Poller::new(wait.timeout.min(std::time::Duration::from_secs(10)));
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

/// `None` removes the route.
async fn store(
    cx: &Context,
    service: &Name,
    spec: &ServiceSpec,
    name: &str,
    route: Option<&HttpsRoute>,
) -> Result<ChangeAnswer, ApiError> {
    if label::labelled(spec)
        .unwrap_or_default()
        .get(name)
        .is_some_and(|labelled| Some(labelled) != route)
    {
        let message = format!("https://{name} comes from the label {} of {service}", label::LABEL);
        return Err(ApiError::new(
            Code::Conflict,
            message,
            "change that label, or the file that sets it",
        ));
    }
    let route = route.map(|route| json!({"port": route.port, "certificate": route.certificate}));
    cx.client
        .patch(&format!("/v1/services/{service}"), &json!({"https": {name: route}}))
        .await
}

pub(super) async fn publish(
    cx: &Context,
    service: Option<&str>,
    url: &str,
    certificate: Option<&str>,
    wait: &WaitArgs,
) -> Run {
    let (name, port) = label::parse_route(url)?;
    let view = find(cx, service, &name).await?;
    let had = view.service.spec.fields.https.get(&name);
    let port = match port.or(had.map(|had| had.port)) {
        Some(port) => port,
        None => only_port(cx, &view.name, &name, wait).await?,
    };
    let certificate = certificate
        .or(had.and_then(|had| had.certificate.as_deref()))
        .filter(|secret| !secret.is_empty());
    let route = HttpsRoute::new(port, certificate.map(str::to_owned));
    store(cx, &view.name, &view.service.spec, &name, Some(&route)).await?;
    if !view
        .backends
        .iter()
        .any(|backend| backend.listening.contains(&(Proto::Tcp, port)))
    {
        stderr(&format!(
            "warning: no task of {} listens on port {port} now\n",
            view.name
        ));
    }
    let state = https::retry(cx, &name).await?;
    if wait.detach {
        return cx.out.done(
            &format!(
                "https://{name} -> {}:{port}; not waiting for its certificate",
                view.name
            ),
            view.name.as_str(),
            &state,
        );
    }
    let state = https::served(cx, wait, &state).await?;
    cx.out.done(&https::sentence(&state), view.name.as_str(), &state)
}

pub(super) async fn unpublish(cx: &Context, service: Option<&str>, url: &str, wait: &WaitArgs) -> Run {
    let (name, _) = label::parse_route(url)?;
    let view = find(cx, service, &name).await?;
    if !view.service.spec.fields.https.contains_key(&name) {
        return Err(ApiError::new(
            Code::NotFound,
            format!("https://{name} does not lead to {}", view.name),
            "netctl https ls",
        ));
    }
    let changed = store(cx, &view.name, &view.service.spec, &name, None).await?;
    let mut poller = Poller::new(wait.timeout);
    while !wait.detach
        && cx
            .client
            .get::<model::api::ProxyView>("/v1/https/proxy")
            .await?
            .revision
            < changed.revision
    {
        if !poller.wait().await {
            return Err(crate::wait::not_converged(
                format!("https://{name} is removed, but a task of {PROXY} may still serve it"),
                "netctl status",
            ));
        }
    }
    cx.out.done(
        &format!("https://{name} no longer leads to {}", view.name),
        view.name.as_str(),
        &changed,
    )
}
