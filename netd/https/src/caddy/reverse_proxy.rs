//! The handler that forwards a request to a service's tasks, and the headers that it gives them.

use model::{
    ServiceSpec,
    https::RouteKey,
    spec::{HttpsRouteSpec, UpstreamProtocol},
};
use serde_json::{Value, json};

use super::second_try;
use crate::{Route, upstream::Upstream};

/// The address of the client, as a trusted front proxy has told it, or else the peer of the connection.
const CLIENT_IP: &str = "{http.vars.client_ip}";
const HOST: &str = "{http.request.hostport}";

const START_ALLOWANCE_MS: u64 = 30_000;
/// Cloudflare and most clients give up soon after this.
const MAX_WAIT_MS: u64 = 90_000;

/// Headers by which a client could claim another origin, and that the proxy does not set itself.
const FORGEABLE_HEADERS: &[&str] = &[
    "X-Forwarded-Port",
    "X-Forwarded-Protocol",
    "X-Forwarded-Scheme",
    "X-Forwarded-Ssl",
];

/// Besides `-`, ordinary headers have these in their names. PHP reads all three alike.
const USUAL_SEPARATORS: &str = "_.";
/// The other punctuation that a name may have (RFC 9110 5.6.2). Some servers of CGI read all of it like `-` too.
const UNUSUAL_SEPARATORS: &str = "!#$%&'*+^`|~";

/// Returns a route that drops each header which an application could mistake for one of the proxy's, such as
/// `X.Forwarded.User`. It answers no request.
///
/// Caddy takes `*` for any text, but only at either end of a name, and scans all headers for each such pattern. So a
/// name with unusual punctuation is dropped whatever its words are, which needs the fewest patterns.
pub(super) fn drop_lookalike_headers() -> Value {
    let mut names = Vec::from_iter(UNUSUAL_SEPARATORS.chars().map(|separator| format!("*{separator}*")));
    for separator in USUAL_SEPARATORS.chars() {
        names.extend([
            format!("X{separator}Forwarded*"),
            format!("X-Forwarded{separator}*"),
            format!("X{separator}Real-Ip"),
            format!("X-Real{separator}Ip"),
        ]);
        names.extend(
            USUAL_SEPARATORS
                .chars()
                .map(|second| format!("X{separator}Real{second}Ip")),
        );
    }
    json!({"handle": [{"handler": "headers", "request": {"delete": names}}]})
}

pub(super) fn handler(key: &RouteKey, route: &Route, service: &ServiceSpec, upstream: &Upstream) -> Value {
    // The idle connections may lead to the task that has just failed.
    let new_connection = Upstream {
        addresses: upstream.addresses.clone(),
        keep_alive: false,
    };
    second_try::combine(
        single_try(key, route, service, upstream),
        single_try(key, route, service, &new_connection),
    )
}

fn single_try(key: &RouteKey, route: &Route, service: &ServiceSpec, upstream: &Upstream) -> Value {
    json!({
        "handler": "reverse_proxy",
        "upstreams": Value::from_iter(upstream.addresses.iter().map(|address| json!({"dial": address}))),
        "transport": transport(&route.spec, upstream),
        "headers": {"request": request_headers(key, route, service)},
        "load_balancing": {
            "try_duration": format!("{}ms", wait_for_task_ms(service)),
            "try_interval": "250ms",
            "retry_match": second_try::mark_unanswered(),
        },
        // Otherwise each new route would close all WebSockets.
        "stream_close_delay": "8760h",
    })
}

/// How long a request waits for a ready task: long enough for the only task of a service to stop and start.
fn wait_for_task_ms(service: &ServiceSpec) -> u64 {
    service
        .stop_grace_ms
        .saturating_add(START_ALLOWANCE_MS)
        .min(MAX_WAIT_MS)
}

fn transport(spec: &HttpsRouteSpec, upstream: &Upstream) -> Value {
    let keep_alive = json!({"enabled": upstream.keep_alive, "idle_timeout": "1s", "max_idle_conns_per_host": 256});
    let mut transport = json!({"protocol": "http", "dial_timeout": "500ms", "keep_alive": keep_alive});
    match spec.upstream {
        Some(UpstreamProtocol::H2c) => transport["versions"] = json!(["h2c"]),
        // Such applications bring a self-signed certificate. netd's data path decides which tasks the proxy reaches.
        Some(UpstreamProtocol::Tls) => {
            transport["tls"] = json!({"insecure_skip_verify": true, "server_name": "{http.request.host}"});
        }
        _ => {}
    }
    transport
}

/// Replaces all that a request says about its origin with what the proxy has found out.
fn request_headers(key: &RouteKey, route: &Route, service: &ServiceSpec) -> Value {
    let spec = &route.spec;
    let mut set = json!({
        "X-Forwarded-For": [CLIENT_IP],
        "X-Forwarded-Host": [HOST],
        "X-Forwarded-Proto": ["https"],
        "X-Real-Ip": [CLIENT_IP],
        "Forwarded": [format!("for={CLIENT_IP};host=\"{HOST}\";proto=https")],
    });
    let mut delete = FORGEABLE_HEADERS.to_vec();

    if spec.strip_prefix {
        set["X-Forwarded-Prefix"] = json!([key.path]);
    } else {
        delete.push("X-Forwarded-Prefix");
    }
    if spec.password.is_some() {
        // The application learns the user, but never the password, which it might log.
        set["X-Forwarded-User"] = json!(["{http.auth.user.id}"]);
        delete.push("Authorization");
    } else if route.names_users || service.https_routes.values().any(|route| route.password.is_some()) {
        // The tasks believe this header, since another of their routes sets it.
        delete.push("X-Forwarded-User");
    }
    if spec.upstream == Some(UpstreamProtocol::Tls) {
        // Over TLS, Caddy would send the upstream's address instead.
        set["Host"] = json!([HOST]);
    }

    // An IPv6 address stands in brackets and quotes (RFC 7239 6).
    let quote_ipv6 = json!({"search_regexp": "^for=([0-9a-f]*:[^;]*);", "replace": "for=\"[$1]\";"});
    json!({"set": set, "delete": delete, "replace": {"Forwarded": [quote_ipv6]}})
}
