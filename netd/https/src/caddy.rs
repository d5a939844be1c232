//! Generates the JSON configuration of Caddy, the HTTPS proxy. It has three servers:
//!
//! - `https` terminates TLS, and forwards each host name to its service.
//! - `http` answers ACME challenges, and redirects known names to HTTPS.
//! - `certificates` serves the certificate files to Caddy itself, on loopback.
//!
//! The configuration holds no certificate, so a renewal needs no reload, which would close connections.

use std::collections::BTreeSet;

use model::{Intent, Name, intent::Service};
use serde_json::{Value, json};

use crate::{
    Route, Routes,
    proxy::{HTTP_PORT, HTTPS_PORT, RUN_DIR, running_specs},
};

/// Caddy fetches a certificate from itself for each handshake. Only the task itself reaches this address.
const CERTIFICATE_SERVER: &str = "127.0.0.1:2020";

/// Returns the configuration for a proxy task that is attached to `networks`.
pub(crate) fn config(intent: &Intent, routes: &Routes, networks: &[Name]) -> Value {
    // The first match wins, and `*` sorts before every letter and digit. So reversing puts wildcards last.
    let ordered_routes = routes.by_name.iter().rev();
    let policies = ordered_routes.clone().map(|(name, _)| certificate_policy(name));
    let sites = ordered_routes.flat_map(|(name, route)| site_routes(intent, name, route, networks));

    let mut https = server(&format!(":{HTTPS_PORT}"), sites.collect());
    https["tls_connection_policies"] = json!([{}]);
    https["protocols"] = json!(["h1", "h2"]);

    let files = json!({"handle": [{"handler": "file_server", "root": RUN_DIR}]});
    json!({
        "admin": {"listen": format!("unix/{RUN_DIR}/.admin.sock"), "config": {"persist": false}},
        "apps": {
            "tls": {"automation": {
                "policies": Value::from_iter(policies),
                // No such file exists, so Caddy never orders by itself.
                "on_demand": {"permission": {"module": "http", "endpoint": format!("http://{CERTIFICATE_SERVER}/_never")}},
            }},
            "http": {"servers": {
                "certificates": server(CERTIFICATE_SERVER, vec![files]),
                "http": server(&format!(":{HTTP_PORT}"), http_routes(routes)),
                "https": https,
            }},
        },
    })
}

/// Makes Caddy fetch the certificate for `name` from [`CERTIFICATE_SERVER`].
fn certificate_policy(name: &str) -> Value {
    let url = format!("http://{CERTIFICATE_SERVER}/{}", certificate_file_name(name));
    json!({"subjects": [name], "get_certificate": [{"via": "http", "url": url}]})
}

pub(crate) fn certificate_file_name(name: &str) -> String {
    name.replace('*', "_")
}

/// Configures a server that responds with 404 if none of `routes` matches.
fn server(address: &str, mut routes: Vec<Value>) -> Value {
    routes.push(json!({"handle": [static_response(404)]}));
    json!({"listen": [address], "protocols": ["h1"], "automatic_https": {"disable": true}, "routes": routes})
}

fn static_response(code: u16) -> Value {
    json!({"handler": "static_response", "status_code": code})
}

fn http_routes(routes: &Routes) -> Vec<Value> {
    // The answer follows from the token alone (RFC 8555 8.3), so any task can give it.
    let challenge = routes.account.as_ref().map(|account| {
        json!({
            "match": [{"path_regexp": {"name": "acme", "pattern": "^/[.]well-known/acme-challenge/([A-Za-z0-9_-]+)$"}}],
            "handle": [{
                "handler": "static_response",
                "headers": {"Content-Type": ["text/plain"]},
                "body": format!("{{http.regexp.acme.1}}.{}", account.thumbprint),
            }],
        })
    });

    let mut redirect = static_response(308);
    redirect["headers"] = json!({"Location": ["https://{http.request.host}{http.request.uri}"]});
    let redirect = json!({"match": [{"host": Vec::from_iter(routes.by_name.keys())}], "handle": [redirect]});
    challenge.into_iter().chain([redirect]).collect()
}

/// Returns the route's service and a network that it shares with the proxy task, or `None` if there is none.
///
/// While an update moves the service to another network, the result has both the old and the new one.
pub(crate) fn service_and_shared_networks<'a>(
    intent: &'a Intent,
    route: &Route,
    networks: &[Name],
) -> Option<(&'a Service, BTreeSet<&'a Name>)> {
    let service = intent.services.get(&route.service)?;
    let shared = BTreeSet::from_iter(
        running_specs(service).filter_map(|spec| spec.networks.iter().find(|name| networks.contains(name))),
    );
    (!shared.is_empty()).then_some((service, shared))
}

/// Returns Caddy's routes for one host name. They respond with 503 if the task cannot reach the service, and
/// with 403 to a client outside the service's `allow_from`.
fn site_routes(intent: &Intent, name: &str, route: &Route, networks: &[Name]) -> Vec<Value> {
    let host_route = |handler| json!({"match": [{"host": [name]}], "handle": [handler]});
    let Some((service, shared)) = service_and_shared_networks(intent, route, networks) else {
        return vec![host_route(static_response(503))];
    };

    let mut served = host_route(reverse_proxy(route, service, &shared));
    let allowed = &service.spec.traffic.allow_from;
    if allowed.is_empty() {
        return vec![served];
    }
    served["match"][0]["remote_ip"] = json!({"ranges": allowed});
    vec![served, host_route(static_response(403))]
}

/// Returns the handler that forwards to the service's virtual IP (VIP), or to its DNS name if it has none.
fn reverse_proxy(route: &Route, service: &Service, networks: &BTreeSet<&Name>) -> Value {
    let port = route.spec.port;
    let upstream_address = |network: &Name| match service.vips.get(network) {
        // Caddy cannot limit a connection's age, but keeps a pool for each spelling of an address. The zone changes
        // every second and means nothing for IPv4. So a draining task gets no request a second later.
        Some(vip) => format!("[::ffff:{}%{{time.now.unix}}]:{port}", vip.v4),
        None => format!("{}.{network}.:{port}", route.service),
    };

    let keep_alive = json!({"enabled": !service.vips.is_empty(), "idle_timeout": "1s", "max_idle_conns_per_host": 256});
    json!({
        "handler": "reverse_proxy",
        "upstreams": Value::from_iter(networks.iter().map(|network| json!({"dial": upstream_address(network)}))),
        "transport": {"protocol": "http", "dial_timeout": "500ms", "keep_alive": keep_alive},
        "load_balancing": {
            // Long enough for the only task of a service to stop and start.
            "try_duration": "20s",
            "try_interval": "100ms",
            // A request that has reached a task may be what killed it, so it gets one more try.
            "retry_match": [{"method": ["GET", "HEAD"], "vars": {"{http.reverse_proxy.retries}": ["0"]}}],
        },
        // Otherwise each new route would close all WebSockets.
        "stream_close_delay": "8760h",
    })
}
