//! Makes a reload of Caddy lose no request.
//!
//! When Go's HTTP server stops, it drops the connections that have not sent their request yet, and closes the idle ones
//! under their clients' next requests. So the old server gets a pause before it stops. netd-run closes its listening
//! sockets at the start of that pause, and its responses tell the clients to connect again.
//!
//! 1. The leader asks netd-run for `HandOverListeners`, and executes `caddy reload` in the task.
//! 2. Caddy starts the new servers, with sockets of their own on the same ports (`SO_REUSEPORT`). The old servers pause
//!    before they stop (`shutdown_delay`).
//! 3. netd-run sees the new sockets, and closes the old ones (`SOCK_DESTROY`). Their queues pass to the new sockets
//!    (`tcp_migrate_req`).
//! 4. During the pause, the old servers finish their handshakes, and send `Connection: close` with each response.
//!
//! Caddy itself cannot stop accepting before it stops serving, and a second proxy in front of it would double the cost
//! of each request.

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

/// Time for a client far away to complete its handshake and send a request. Each change of routes waits this long.
const PAUSE: &str = "2s";
const MARKER_PORT: u16 = 2021;

/// Returns the route that ends each connection to the old server with its next response.
pub(super) fn close_connections() -> Value {
    json!({
        // The response that starts a WebSocket needs another value in this header.
        "match": [{"vars": {"{http.shutting_down}": ["true"]}, "header": {"Upgrade": null}}],
        "handle": [{"handler": "headers", "response": {"set": {"Connection": ["close"]}}}],
    })
}

/// Adds the pause to `config`, which must be complete otherwise.
///
/// Caddy pauses only if the new configuration lacks one of the old one's addresses. So each configuration listens on a
/// loopback address of its own, which nobody connects to.
pub(super) fn pause_before_stop(config: &mut Value) {
    let checksum = digest(&SHA256, config.to_string().as_bytes());
    let [a, b, c] = checksum.as_ref().first_chunk().copied().unwrap_or_default();
    // The masks avoid 127.0.0.0/9, where netd's DNS server is, and the broadcast address.
    let marker = format!("127.{}.{b}.{}:{MARKER_PORT}", a | 0x80, c & 0xfe);

    let http = &mut config["apps"]["http"];
    http["shutdown_delay"] = json!(PAUSE);
    if let Some(addresses) = http["servers"]["public"]["listen"].as_array_mut() {
        addresses.push(json!(marker));
    }
}
