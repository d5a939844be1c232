//! `netctl service publish` and `unpublish` with `https://NAME[/PATH]`.
//!
//! A *route* in a service's spec makes netd's HTTPS proxy forward a public name, or a path below it, to one port of that
//! service, or redirect it.

use std::collections::BTreeSet;

use model::{
    ApiError, Code, Name, Proto, ServiceSpec,
    api::{ChangeAnswer, ServiceView},
    format,
    https::{self as routes, PROXY, RouteKey, routes_of},
    spec::HttpsRouteSpec,
};
use netd_deployments::guards::admission::{self, GUARD_LOST, SideEffects};
use netd_util::shell::quote_words;
use serde_json::{Value, json};

use super::{
    guard_changes::{print_warnings, wait_for_proxy},
    route_flags::RouteFlags,
};
use crate::{
    CommandResult,
    commands::{cluster_format, https},
    context::{Context, WaitArgs},
    output::stderr,
    progress::Progress,
    shell_words,
    wait::{self, Poller},
};

/// How long to wait for new tasks to listen, if the user gives no port.
const PORT_DETECTION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Adds, changes or moves a route, and waits until it is served. An omitted port or option keeps its value.
pub(super) async fn publish(
    cx: &Context,
    service: Option<&str>,
    url: &str,
    flags: &RouteFlags,
    wait: &WaitArgs,
) -> CommandResult {
    let (key, port) = routes::parse_route(url)?;
    let mut view = find_service(cx, service, &key).await?;
    let mut holders = Vec::new();
    if flags.take_over {
        holders = find_other_holders(cx, &view.name, &key).await?;
    }

    let mut route = starting_route(&view, &holders, &key);
    flags.apply(&mut route, port)?;
    if route.port.is_none() && route.redirect.is_none() {
        route.port = Some(detect_port(cx, &view.name, &key, wait).await?);
    }

    refuse_contradicting_label(&view, &key, Some(&route))?;
    for holder in &holders {
        refuse_contradicting_label(holder, &key, None)?;
        check_move(holder, &view, &key, &route)?;
    }
    if let Some(port) = route.port.filter(|_| !holders.is_empty()) {
        view = wait_for_listener(cx, &view.name, port, wait).await?;
        wait::service_ready(
            cx,
            wait,
            &view.name,
            wait::Required::AtLeastOne,
            &mut Progress::new(cx.out),
        )
        .await?;
    }

    let has_lifted = |holder: &ServiceView| routes::table::routes_without_password(&holder.service.spec).contains(&key);
    if !key.path.is_empty() && (flags.removes_password() || holders.iter().any(has_lifted)) {
        // Until the upgrade is finished, a path inherits no password, and the cluster cannot store this exemption.
        let cluster = cluster_format::fetch(&cx.client).await?;
        if format::is_finished(&cluster) {
            view.service.spec.https_without_password.insert(key.to_string());
        }
    }

    // A moving route is added first and removed second, so that the proxy has it at every moment.
    let query = if holders.is_empty() { "" } else { "?take_routes=true" };
    let mut changed = match store_route(cx, &view, &key, Some(&route), query).await {
        // The user has typed `--password-secret none`.
        Err(refusal) if refusal.reason == GUARD_LOST && !holders.is_empty() && flags.removes_password() => {
            store_route(cx, &view, &key, Some(&route), "?take_routes=true&lift_guards=true").await?
        }
        result => result?,
    };
    for holder in &holders {
        changed = store_route(cx, holder, &key, None, "").await?;
    }
    warn_without_listener(&view, &route);

    let state = https::retry_order(cx, &key).await?;
    if wait.detach {
        let sentence = format!("{}; not waiting for its certificate", https::describe_target(&state));
        return cx.out.print_result(&sentence, view.name.as_str(), &state);
    }
    wait::until_service_guarded(cx, wait, changed.revision, &view.name).await?;
    let state = https::wait_until_served(cx, wait, &state).await?;
    cx.out
        .print_result(&https::describe_route(&state), view.name.as_str(), &state)
}

/// Removes a route, and waits until the proxy has dropped it.
pub(super) async fn unpublish(cx: &Context, service: Option<&str>, url: &str, wait: &WaitArgs) -> CommandResult {
    let (key, _) = routes::parse_route(url)?;
    let view = find_service(cx, service, &key).await?;
    if route_of(&view, &key).is_none() {
        return Err(ApiError::new(
            Code::NotFound,
            format!("https://{key} does not lead to {}", view.name),
            "netctl https ls",
        ));
    }

    refuse_contradicting_label(&view, &key, None)?;
    let changed = store_route(cx, &view, &key, None, "").await?;
    if !wait.detach {
        wait::until_service_guarded(cx, wait, changed.revision, &view.name).await?;
        wait_for_proxy(cx, wait, changed.revision, &format!("https://{key}")).await?;
    }

    cx.out.print_result(
        &format!("https://{key} no longer leads to {}", view.name),
        view.name.as_str(),
        &changed,
    )
}

fn route_of(view: &ServiceView, key: &RouteKey) -> Option<HttpsRouteSpec> {
    routes_of(&view.service.spec).remove(key)
}

/// Returns `service` if given. Otherwise finds the service that has the route, or the only service.
async fn find_service(cx: &Context, service: Option<&str>, key: &RouteKey) -> Result<ServiceView, ApiError> {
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
    services.retain(|view| route_of(view, key).is_some());
    let message = match services.as_slice() {
        [holder] => return Ok(holder.clone()),
        [] => format!("no service has https://{key}, so name one before it"),
        [first, second, ..] => format!(
            "both {} and {} have https://{key}, so name one before it",
            first.name, second.name
        ),
    };
    Err(ApiError::new(Code::Invalid, message, "netctl service ls"))
}

async fn find_other_holders(cx: &Context, taker: &Name, key: &RouteKey) -> Result<Vec<ServiceView>, ApiError> {
    let mut services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
    services.retain(|view| view.name != *taker && route_of(view, key).is_some());
    Ok(services)
}

/// Returns the route that the flags change: the service's own, else the one that it takes over, else a new one.
fn starting_route(view: &ServiceView, holders: &[ServiceView], key: &RouteKey) -> HttpsRouteSpec {
    if let Some(mut own) = route_of(view, key) {
        // After a rollback, the service may have the route again, as it was before it got a password.
        let mut held = holders.iter().filter_map(|holder| route_of(holder, key));
        own.password = own.password.or_else(|| held.find_map(|route| route.password));
        return own;
    }

    // The options move along, above all the password. The port is a matter of the other service's tasks.
    let moving = holders.first().and_then(|holder| route_of(holder, key));
    let mut route = moving.unwrap_or_default();
    route.port = route.port.filter(|port| listens_on(view, *port));
    route
}

fn listens_on(view: &ServiceView, port: u16) -> bool {
    let mut backends = view.backends.iter();
    backends.any(|backend| backend.listening.contains(&(Proto::Tcp, port)))
}

/// Waits until a task of `service` listens on `port`, and returns the service. A task without routes or published
/// ports counts as ready before it listens.
async fn wait_for_listener(cx: &Context, service: &Name, port: u16, wait: &WaitArgs) -> Result<ServiceView, ApiError> {
    let mut poller = Poller::new(wait.timeout);
    let mut progress = Progress::new(cx.out);
    loop {
        let view: ServiceView = cx.client.get(&format!("/v1/services/{service}")).await?;
        if listens_on(&view, port) {
            return Ok(view);
        }

        progress.set_status(&format!("waiting until a task of {service} listens on port {port}"));
        if !poller.wait().await {
            let message = format!("the route has not moved, since no task of {service} listens on port {port}");
            return Err(wait::not_converged(message, &format!("netctl service ps {service}")));
        }
    }
}

/// Fails if a move would cost the route its allow list, which belongs to its service and does not move along.
///
/// The leader cannot refuse that once `lift_guards` is set, which is meant for the password alone.
/// `route` has the holder's password, unless the user has changed it.
fn check_move(holder: &ServiceView, taker: &ServiceView, key: &RouteKey, route: &HttpsRouteSpec) -> CommandResult {
    let [held, taken] = [holder, taker].map(|view| {
        let mut spec = view.service.spec.clone();
        routes::set_route(&mut spec, key, route.clone());
        spec
    });
    let mut without_route = taken.clone();
    routes::remove_route(&mut without_route, key);
    let before = netd_deployments::guards::intent_of([(&holder.name, &held), (&taker.name, &without_route)]);
    admission::admit_service(&before, &taker.name, &taken, SideEffects::Refuse).map(drop)
}

fn warn_without_listener(view: &ServiceView, route: &HttpsRouteSpec) {
    if let Some(port) = route.port.filter(|port| !listens_on(view, *port)) {
        stderr(&format!(
            "warning: no task of {} listens on port {port} now\n",
            view.name
        ));
    }
}

/// Returns the one TCP port on which the service's tasks listen. Fails if there are several, or none in
/// time.
async fn detect_port(cx: &Context, service: &Name, key: &RouteKey, wait: &WaitArgs) -> Result<u16, ApiError> {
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
        let port = *ports.first().unwrap_or(&8080);
        let hint = command_with_port(shell_words::typed_arguments(), key, port);
        return Err(ApiError::new(
            Code::Invalid,
            format!("the tasks of {service} listen on {found}"),
            hint,
        ));
    }
}

/// Repeats the typed command with `port` behind the route `key`. The options stay, above all a password.
fn command_with_port(mut words: Vec<String>, key: &RouteKey, port: u16) -> String {
    let is_route = |word: &str| word.contains("://") && routes::parse_route(word).is_ok_and(|(typed, _)| typed == *key);
    if let Some(url) = words.iter_mut().find(|word| is_route(word)) {
        *url = format!("https://{key}={port}");
    }
    format!("netctl {}", quote_words(&words))
}

/// Fails if a label of the service defines the route otherwise than `wanted`, since the label would undo the change.
fn refuse_contradicting_label(view: &ServiceView, key: &RouteKey, wanted: Option<&HttpsRouteSpec>) -> CommandResult {
    // An invalid label defines no route, so there is nothing to contradict.
    let labelled = routes::routes_from_labels(&view.service.spec).unwrap_or_default();
    if labelled.contains_key(key) && labelled.get(key) != wanted {
        return Err(ApiError::new(
            Code::Conflict,
            format!("https://{key} comes from the label {} of {}", routes::LABEL, view.name),
            "change that label, or the file that sets it",
        ));
    }
    Ok(())
}

/// Sets a route, or removes it for `None`. `query` is empty or begins with `?`.
async fn store_route(
    cx: &Context,
    view: &ServiceView,
    key: &RouteKey,
    route: Option<&HttpsRouteSpec>,
    query: &str,
) -> Result<ChangeAnswer, ApiError> {
    let before = &view.service.spec;
    let mut after = before.clone();
    match route {
        Some(route) => routes::set_route(&mut after, key, route.clone()),
        None => routes::remove_route(&mut after, key),
    }

    let path = format!("/v1/services/{}{query}", view.name);
    cx.client
        .patch(&path, &route_patch(before, &after, key))
        .await
        .map(print_warnings)
}

/// Returns the merge patch (RFC 7396) that turns the route `key` of `before` into that of `after`.
///
/// It names only the fields that hold this route.
fn route_patch(before: &ServiceSpec, after: &ServiceSpec, key: &RouteKey) -> Value {
    let key = key.to_string();
    let (before, after) = (json!(before), json!(after));

    let mut patch = json!({});
    for field in ["https", "https_routes"] {
        let (old, new) = (&before[field][&key], &after[field][&key]);
        if !old.is_null() || !new.is_null() {
            patch[field] = json!({&key: replacing_patch(old, new)});
        }
    }
    if let Some(open) = after.get("https_without_password") {
        patch["https_without_password"] = open.clone();
    }
    patch
}

/// Returns `new`, with a null for each key of `old` that it lacks. In a merge patch, that removes the key.
fn replacing_patch(old: &Value, new: &Value) -> Value {
    let (Value::Object(old), Value::Object(new)) = (old, new) else {
        return new.clone();
    };
    let mut patch = new.clone();
    for (key, old_value) in old {
        let new_value = new.get(key).unwrap_or(&Value::Null);
        patch.insert(key.clone(), replacing_patch(old_value, new_value));
    }
    Value::Object(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_replaces_one_route_and_names_only_its_fields() {
        let key = RouteKey::parse("a.test").unwrap();
        let with = |route: Value| {
            let mut spec = ServiceSpec::default();
            routes::set_route(&mut spec, &key, serde_json::from_value(route).unwrap());
            spec
        };
        let plain = with(json!({"port": 80}));
        let two_headers = with(json!({"port": 80, "password": "staff", "headers": {"A": "1", "B": "2"}}));
        let one_header = with(json!({"port": 80, "headers": {"A": "1"}}));

        for (before, after, patch) in [
            (
                &ServiceSpec::default(),
                &plain,
                json!({"https": {"a.test": {"port": 80}}}),
            ),
            (
                &one_header,
                &plain,
                json!({"https": {"a.test": {"port": 80}}, "https_routes": {"a.test": null}}),
            ),
            (
                &two_headers,
                &one_header,
                json!({"https_routes": {"a.test": {"port": 80, "password": null, "headers": {"A": "1", "B": null}}}}),
            ),
        ] {
            assert_eq!(route_patch(before, after, &key), patch);
        }
    }

    #[test]
    fn a_password_moves_to_a_service_that_has_the_route_already() {
        let view = |name: &str, route: Value| -> ServiceView {
            let spec = serde_json::from_value(json!({"https_routes": {"a.test": route}})).unwrap();
            let mut view = json!(model::intent::Service {
                spec,
                ..Default::default()
            });
            view["name"] = json!(name);
            view["ready"] = json!(0);
            view["backends"] = json!([]);
            serde_json::from_value(view).unwrap()
        };
        let blue = view("blue", json!({"port": 81}));
        let green = view("green", json!({"port": 80, "password": "staff"}));

        let route = starting_route(&blue, &[green], &RouteKey::parse("a.test").unwrap());
        assert_eq!((route.port, route.password.as_deref()), (Some(81), Some("staff")));
    }

    #[test]
    fn the_hint_for_a_missing_port_keeps_the_password() {
        let typed = "service publish web https://A.test/admin/ --password-secret staff";
        let key = RouteKey::parse("a.test/admin").unwrap();
        assert_eq!(
            command_with_port(typed.split(' ').map(str::to_owned).collect(), &key, 80),
            "netctl service publish web https://a.test/admin=80 --password-secret staff"
        );
    }
}
