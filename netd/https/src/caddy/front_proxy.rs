//! What Caddy believes of a *front proxy*: a load balancer or a CDN whose address is in `trusted-proxies`.

use ipnet::IpNet;
use serde_json::{Value, json};

/// Makes `server` take the client's address from the PROXY protocol or from `X-Forwarded-For`, if `proxies` send it.
pub(super) fn trust(server: &mut Value, proxies: &[IpNet]) {
    if proxies.is_empty() {
        return;
    }

    server["trusted_proxies"] = json!({"source": "static", "ranges": proxies});
    // A proxy appends to the header that the client has sent. So the client is the last address that is no proxy.
    server["trusted_proxies_strict"] = json!(1);
    // The header is optional for these proxies. From others it is no valid request or handshake.
    server["listener_wrappers"] = json!([
        {"wrapper": "proxy_protocol", "allow": proxies, "fallback_policy": "skip", "timeout": "10s"},
        {"wrapper": "tls"},
    ]);
    // A proxy that ends TLS sends gRPC as HTTP/2 without it.
    server["protocols"] = json!(["h1", "h2", "h2c"]);
}

/// Matches a request that one of `proxies` has received over HTTPS.
pub(super) fn was_https(proxies: &[IpNet]) -> Value {
    // The placeholder joins repeated headers with commas. The last value is from the nearest proxy.
    json!({
        "remote_ip": {"ranges": proxies},
        "vars_regexp": {"{http.request.header.X-Forwarded-Proto}": {"pattern": "(?i)(^|,) *https *$"}},
    })
}
