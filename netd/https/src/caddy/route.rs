//! Translates one of netd's routes into a route of Caddy: a matcher, and a chain of handlers.
//!
//! The chain checks the client's address and password, sets the response's headers, and then redirects or forwards.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name,
    https::{RouteKey, options::Redirect},
    spec::Mode,
};
use serde_json::{Value, json};

use super::{
    literal, password::require_password, redirect_response, reverse_proxy, static_response, subroute, telemetry,
};
use crate::{Route, Routes, upstream};

/// Returns Caddy's route for a task that is attached to `networks`.
///
/// It answers every request that it matches, if need be with 503. Otherwise a request for a broken route with a
/// password could fall through to a shorter one without.
pub(super) fn caddy_route(intent: &Intent, key: &RouteKey, route: &Route, networks: &[Name]) -> Value {
    let mut matcher = json!({"host": [key.name]});
    let paths = json!([key.path, format!("{}/*", key.path)]);
    if !key.path.is_empty() {
        matcher["path"] = paths.clone();
    }
    let mut matchers = vec![matcher];
    let mut chain = vec![telemetry::name_route(key)];

    if route.spec.password.is_some() && !key.path.is_empty() {
        // A spelling such as `/admin;x` must not fall through to a route without the password. It gets 400 and is not
        // forwarded, because `strip_prefix` could not remove such a prefix.
        matchers.push(json!({"host": [key.name], "path_regexp": {"pattern": with_path_parameters(&key.path)}}));
        chain.push(subroute(vec![
            json!({"match": [{"not": [{"path": paths}]}], "handle": [static_response(400)]}),
        ]));
    }

    chain.extend(handlers(intent, key, route, networks).unwrap_or_else(|| vec![static_response(503)]));
    json!({"match": matchers, "handle": chain})
}

/// Returns a regular expression for the spellings of the prefix `path` with parameters, such as `/;a/admin;b`.
///
/// Java's servers ignore those, so they must not get around the password of `/admin`. They drop a parameter before they
/// decode the path, and Caddy matches afterwards. So a parameter can hold a slash here, as in `/;%2Fa/admin`.
fn with_path_parameters(path: &str) -> String {
    const PARAMETERS: &str = "(;.*)?";
    let mut pattern = "(?is)^".to_owned();
    for segment in path.split('/').skip(1) {
        // `\Q` and `\E` enclose literal text. A path has no backslash.
        pattern.push_str(&format!(r"(/{PARAMETERS})+\Q{segment}\E{PARAMETERS}"));
    }
    pattern + "(/|$)"
}

/// Whether a task that is attached to `networks` can serve the route.
pub(crate) fn is_servable(intent: &Intent, route: &Route, networks: &[Name]) -> bool {
    let is_reached = |port| upstream::find(intent, &route.service, port, networks).is_some();
    route.fault.is_none() && route.spec.port.is_none_or(is_reached)
}

/// Returns `None` if the route cannot be served.
fn handlers(intent: &Intent, key: &RouteKey, route: &Route, networks: &[Name]) -> Option<Vec<Value>> {
    if route.fault.is_some() {
        return None;
    }
    let service = &intent.services.get(&route.service)?.spec;
    let spec = &route.spec;

    let mut handlers = Vec::new();
    if !spec.headers.is_empty() {
        handlers.push(headers_of_own_errors(&spec.headers));
    }
    if !route.allow_from.is_empty() {
        let is_stranger = json!({"not": [{"client_ip": {"ranges": route.allow_from}}]});
        handlers.push(subroute(vec![
            json!({"match": [is_stranger], "handle": [static_response(403)]}),
        ]));
    }
    if spec.password.is_some() {
        handlers.push(require_password(&route.users));
    }

    if spec.redirect.is_none() && service.has_tasks() && service.mode == Mode::Replicated && service.replicas == 0 {
        // No task will come, so a request need not wait for one.
        handlers.push(static_response(503));
        return Some(handlers);
    }

    if !spec.headers.is_empty() {
        handlers.push(headers_of_responses(&spec.headers));
    }
    if let Some(target) = &spec.redirect {
        handlers.push(redirect(key, &Redirect::parse(target).ok()?));
    } else {
        let upstream = upstream::find(intent, &route.service, spec.port?, networks)?;
        if spec.strip_prefix {
            handlers.push(strip_prefix(key));
        }
        handlers.push(reverse_proxy::handler(key, route, service, &upstream));
    }
    Some(handlers)
}

/// Sets the route's headers at once, so that they stand on the proxy's own errors, such as 401 and 502.
///
/// It leaves out those that speak to caches. Otherwise one 502 could be kept for a year.
fn headers_of_own_errors(headers: &BTreeMap<String, String>) -> Value {
    let is_for_caches = |name: &str| {
        let name = name.to_ascii_lowercase();
        name.ends_with("cache-control") || name == "surrogate-control" || name == "expires"
    };
    let changes = header_changes(headers.iter().filter(|(name, _)| !is_for_caches(name)));
    json!({"handler": "headers", "response": changes})
}

/// Sets the route's headers after the application's own, and so replaces those. Caddy skips this for its own errors.
fn headers_of_responses(headers: &BTreeMap<String, String>) -> Value {
    let mut changes = header_changes(headers.iter());
    changes["deferred"] = json!(true);
    json!({"handler": "headers", "response": changes})
}

fn header_changes<'a>(headers: impl Iterator<Item = (&'a String, &'a String)>) -> Value {
    let mut set = BTreeMap::new();
    let mut delete = Vec::new();
    for (name, value) in headers {
        if value.is_empty() {
            delete.push(name);
        } else {
            set.insert(name, [literal(value)]);
        }
    }
    json!({"set": set, "delete": delete})
}

fn strip_prefix(key: &RouteKey) -> Value {
    json!({
        "handler": "rewrite",
        "strip_path_prefix": key.path,
        // `/old%2F@other.example` matches `/old`. Without a real slash, its rest would extend the host of a redirect.
        "path_regexp": [{"find": "^%2[Ff]", "replace": "/"}],
    })
}

/// Redirects to `target`, followed by the rest of the request's path and its query.
fn redirect(key: &RouteKey, target: &Redirect) -> Value {
    let url = literal(&target.to_string());
    if target.is_complete() {
        return redirect_response(&url);
    }

    let exact_path = if key.path.is_empty() { "/" } else { &key.path };
    let exact_url = if target.rest.is_empty() {
        format!("{url}/")
    } else {
        url.clone()
    };
    let for_exact_path = redirect_response(&format!("{exact_url}{{http.request.uri.prefixed_query}}"));

    let mut for_longer_paths = Vec::new();
    if !key.path.is_empty() {
        for_longer_paths.push(strip_prefix(key));
    }
    let base = url.trim_end_matches('/');
    for_longer_paths.push(redirect_response(&format!("{base}{{http.request.uri}}")));

    subroute(vec![
        json!({"match": [{"path": [exact_path]}], "handle": [for_exact_path]}),
        json!({"handle": for_longer_paths}),
    ])
}

/// Responds with 400 to a path with `.` or `..` as a segment, for the names that have routes by path.
///
/// Caddy resolves such segments before it matches, but forwards the path as it came. So `/admin/../x` would skip the
/// password of `/admin`, and reach an application that takes it for a page below `/admin`. No browser sends such a path.
pub(super) fn refuse_dot_segments(routes: &Routes) -> Option<Value> {
    let with_paths = routes.loadable().map(|(key, _)| key).filter(|key| !key.path.is_empty());
    let names = BTreeSet::from_iter(with_paths.map(|key| &key.name));
    if names.is_empty() {
        return None;
    }

    // Java's servers also take `..;` for such a segment.
    let has_dot_segment = json!({"{http.request.uri.path}": {"pattern": "/[.][.]?([/;]|$)"}});
    Some(json!({"match": [{"host": names, "vars_regexp": has_dot_segment}], "handle": [static_response(400)]}))
}
