//! Caddy's configuration. It holds no certificate, so a renewal leaves it unchanged.

use std::collections::BTreeSet;

use model::{Intent, Name, intent::Service};
use serde_json::{Value, json};

use crate::{
    Route, Routes,
    proxy::{FOLDER, HTTP_PORT, HTTPS_PORT, running_specs},
};

/// Caddy fetches a certificate from itself for each handshake. Only the task itself reaches this address.
const CERTIFICATES: &str = "127.0.0.1:2020";

/// For a task on these `networks`.
pub(crate) fn config(intent: &Intent, routes: &Routes, networks: &[Name]) -> Value {
    // The first match wins, and `*` sorts before every letter and digit.
    let all = || routes.by_name.iter().rev();
    let policies = all().map(|(name, _)| {
        json!({"subjects": [name], "get_certificate": [{"via": "http", "url": format!("http://{CERTIFICATES}/{}", file_of(name))}]})
    });
    let sites = all().flat_map(|(name, route)| site(intent, name, route, networks));
    let mut https = server(&format!(":{HTTPS_PORT}"), sites.collect());
    https["tls_connection_policies"] = json!([{}]);
    https["protocols"] = json!(["h1", "h2"]);
    let files = json!({"handle": [{"handler": "file_server", "root": FOLDER}]});
    json!({
        "admin": {"listen": format!("unix/{FOLDER}/.admin.sock"), "config": {"persist": false}},
        "apps": {
            "tls": {"automation": {
                "policies": Value::from_iter(policies),
                // No such file exists, so Caddy never orders by itself.
                "on_demand": {"permission": {"module": "http", "endpoint": format!("http://{CERTIFICATES}/_never")}},
            }},
            "http": {"servers": {
                "certificates": server(CERTIFICATES, vec![files]),
                "http": server(&format!(":{HTTP_PORT}"), plain_routes(routes)),
                "https": https,
            }},
        },
    })
}

/// The file with a name's certificate.
pub(crate) fn file_of(name: &str) -> String {
    name.replace('*', "_")
}

fn server(address: &str, mut routes: Vec<Value>) -> Value {
    routes.push(json!({"handle": [status(404)]}));
    json!({"listen": [address], "protocols": ["h1"], "automatic_https": {"disable": true}, "routes": routes})
}

fn status(code: u16) -> Value {
    json!({"handler": "static_response", "status_code": code})
}

fn plain_routes(routes: &Routes) -> Vec<Value> {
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
    let mut redirect = status(308);
    redirect["headers"] = json!({"Location": ["https://{http.request.host}{http.request.uri}"]});
    let redirect = json!({"match": [{"host": Vec::from_iter(routes.by_name.keys())}], "handle": [redirect]});
    challenge.into_iter().chain([redirect]).collect()
}

/// The route's service, and a network that it shares with the task. While it moves to another network, both.
pub(crate) fn way<'a>(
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

fn site(intent: &Intent, name: &str, route: &Route, networks: &[Name]) -> Vec<Value> {
    let to = |handler| json!({"match": [{"host": [name]}], "handle": [handler]});
    let Some((service, shared)) = way(intent, route, networks) else {
        return vec![to(status(503))];
    };
    let mut served = to(reverse_proxy(route, service, &shared));
    let allowed = &service.spec.traffic.allow_from;
    if allowed.is_empty() {
        return vec![served];
    }
    served["match"][0]["remote_ip"] = json!({"ranges": allowed});
    vec![served, to(status(403))]
}

fn reverse_proxy(route: &Route, service: &Service, networks: &BTreeSet<&Name>) -> Value {
    let port = route.spec.port;
    let dial = |network: &Name| match service.vips.get(network) {
        // Caddy cannot limit a connection's age, but keeps a pool for each spelling of an address. The zone changes
        // every second and means nothing for IPv4. So a draining task gets no request a second later.
        Some(vip) => format!("[::ffff:{}%{{time.now.unix}}]:{port}", vip.v4),
        None => format!("{}.{network}.:{port}", route.service),
    };
    let keep_alive = json!({"enabled": !service.vips.is_empty(), "idle_timeout": "1s", "max_idle_conns_per_host": 256});
    json!({
        "handler": "reverse_proxy",
        "upstreams": Value::from_iter(networks.iter().map(|network| json!({"dial": dial(network)}))),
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
