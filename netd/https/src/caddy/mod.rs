//! Generates the JSON configuration of Caddy, the HTTPS proxy. It has two servers:
//!
//! - `public` listens for HTTP and HTTPS. It answers ACME challenges and health checks on both ports, redirects plain
//!   requests to HTTPS, and has the handlers of each [`route`].
//! - `certificates` serves the certificate files to Caddy itself, on loopback.
//!
//! The configuration holds no certificate, so a renewal needs no reload.
//!
//! Caddy replaces `{placeholders}` in most strings, and one of them reads files. So each text of a user passes
//! [`literal`], unless its parser admits no braces.
//!
//! A configuration that Caddy refuses would freeze all sites. So the leader checks each route again when it reads it,
//! and writes a faulty one as a 503. A faulty certificate cannot fail the configuration, since Caddy fetches it only
//! for a handshake.

mod front_proxy;
mod password;
mod reload;
mod reverse_proxy;
mod route;
mod second_try;
mod telemetry;
#[cfg(test)]
mod tests;

use model::{Intent, Name};
use serde_json::{Value, json};

use crate::{
    Routes,
    proxy::{HTTP_PORT, HTTPS_PORT, RUN_DIR},
};

pub(crate) use route::is_servable;

/// Caddy fetches a certificate from itself for each handshake. Only the task itself reaches this address.
const CERTIFICATE_SERVER: &str = "127.0.0.1:2020";
/// The file with the [`crate::placeholder`] certificate. No DNS name has an underscore, so no other file collides.
pub(crate) const PLACEHOLDER_FILE: &str = "_placeholder";
/// Both ports answer this path with 200, for any host name.
const HEALTH_PATH: &str = "/.well-known/netd-health";

/// The limits of Caddy 2.11.2. They are spelled out, because later releases have other defaults.
const MAX_HEADER_BYTES: usize = 1 << 20;
const READ_HEADER_TIMEOUT: &str = "1m";
const IDLE_TIMEOUT: &str = "5m";

/// Returns the configuration for a proxy task that is attached to `networks`.
pub(crate) fn config(intent: &Intent, routes: &Routes, networks: &[Name]) -> Value {
    let files = json!({"handle": [{"handler": "file_server", "root": RUN_DIR}]});
    let mut config = json!({
        "admin": {"listen": format!("unix/{RUN_DIR}/.admin.sock"), "config": {"persist": false}},
        "logging": telemetry::logging(&intent.fields.cluster),
        "apps": {
            "tls": {"automation": {
                "policies": certificate_policies(routes),
                // No such file exists, so Caddy never orders by itself.
                "on_demand": {"permission": {"module": "http", "endpoint": format!("http://{CERTIFICATE_SERVER}/_never")}},
            }},
            "http": {
                // A server speaks TLS on all its ports but this one.
                "http_port": HTTP_PORT,
                "servers": {
                    "certificates": server(&[CERTIFICATE_SERVER.to_owned()], vec![files]),
                    "public": public_server(intent, routes, networks),
                },
            },
        },
    });
    reload::pause_before_stop(&mut config);
    config
}

fn public_server(intent: &Intent, routes: &Routes, networks: &[Name]) -> Value {
    let trusted_proxies = &intent.fields.cluster.trusted_proxies;

    // The first route that matches a request answers it.
    let mut caddy_routes = vec![
        reload::close_connections(),
        own_paths(routes),
        redirect_to_https(routes, trusted_proxies),
        reverse_proxy::drop_lookalike_headers(),
    ];
    caddy_routes.extend(route::refuse_dot_segments(routes));
    let mut ordered = Vec::from_iter(routes.loadable());
    ordered.sort_by_key(|(key, _)| key.precedence());
    for (key, route) in ordered {
        caddy_routes.push(route::caddy_route(intent, key, route, networks));
    }

    let mut server = server(&[format!(":{HTTP_PORT}"), format!(":{HTTPS_PORT}")], caddy_routes);
    server["tls_connection_policies"] = json!([{}]);
    server["protocols"] = json!(["h1", "h2"]);
    server["max_header_bytes"] = json!(MAX_HEADER_BYTES);
    server["read_header_timeout"] = json!(READ_HEADER_TIMEOUT);
    server["idle_timeout"] = json!(IDLE_TIMEOUT);
    front_proxy::trust(&mut server, trusted_proxies);
    telemetry::log_requests(&mut server);
    server
}

/// Makes Caddy fetch each name's certificate from [`CERTIFICATE_SERVER`], and the placeholder for any other name.
fn certificate_policies(routes: &Routes) -> Vec<Value> {
    let source = |file: &str| json!([{"via": "http", "url": format!("http://{CERTIFICATE_SERVER}/{file}")}]);

    // The first match wins, and `*` sorts before every letter and digit. So reversing puts wildcards last.
    let names = routes.loadable_names().rev();
    let of_names =
        names.map(|name| json!({"subjects": [name], "get_certificate": source(&certificate_file_name(name))}));
    of_names
        .chain([json!({"get_certificate": source(PLACEHOLDER_FILE)})])
        .collect()
}

pub(crate) fn certificate_file_name(name: &str) -> String {
    name.replace('*', "_")
}

/// Configures a server that responds with 404 if none of `routes` matches.
fn server(addresses: &[String], mut routes: Vec<Value>) -> Value {
    routes.push(json!({"handle": [static_response(404)]}));
    json!({"listen": addresses, "protocols": ["h1"], "automatic_https": {"disable": true}, "routes": routes})
}

fn static_response(code: u16) -> Value {
    json!({"handler": "static_response", "status_code": code})
}

fn text_response(body: &str) -> Value {
    json!({"handler": "static_response", "headers": {"Content-Type": ["text/plain"]}, "body": body})
}

fn redirect_response(location: &str) -> Value {
    let mut response = static_response(308);
    response["headers"] = json!({"Location": [location]});
    response
}

/// Runs the first of `routes` that answers. If none does, the request goes on to the next handler.
fn subroute(routes: Vec<Value>) -> Value {
    json!({"handler": "subroute", "routes": routes})
}

/// Escapes a user's text, so that Caddy finds no placeholder in it.
fn literal(text: &str) -> String {
    text.replace('{', "\\{").replace('}', "\\}")
}

/// Answers health checks and ACME challenges. Other paths below `/.well-known` go on to the sites.
fn own_paths(routes: &Routes) -> Value {
    let mut answers =
        vec![json!({"match": [{"path": [HEALTH_PATH]}], "handle": [telemetry::skip_log(), text_response("ok\n")]})];

    // The answer follows from the token alone (RFC 8555 8.3), so any task can give it.
    if let Some(account) = &routes.account {
        answers.push(json!({
            "match": [{"path_regexp": {"name": "acme", "pattern": "^/[.]well-known/acme-challenge/([A-Za-z0-9_-]+)$"}}],
            "handle": [text_response(&format!("{{http.regexp.acme.1}}.{}", account.thumbprint))],
        }));
    }
    json!({"match": [{"path": ["/.well-known/*"]}], "handle": [subroute(answers)]})
}

/// Answers each plain request, so that none reaches a route, unless a front proxy has received it over HTTPS.
fn redirect_to_https(routes: &Routes, trusted_proxies: &[ipnet::IpNet]) -> Value {
    let mut is_plain = json!({"protocol": "http"});
    if !trusted_proxies.is_empty() {
        is_plain["not"] = json!([front_proxy::was_https(trusted_proxies)]);
    }

    let redirect = redirect_response("https://{http.request.host}{http.request.uri}");
    let answers = vec![
        json!({"match": [{"host": Vec::from_iter(routes.loadable_names())}], "handle": [redirect]}),
        json!({"handle": [static_response(404)]}),
    ];
    json!({"match": [is_plain], "handle": [subroute(answers)]})
}
