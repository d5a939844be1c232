//! Makes Caddy write the access log from which netd counts requests, and keeps secrets out of all its logs.
//!
//! [`crate::traffic::LoggedRequest`] parses the lines that are configured here.

use model::{fields::ClusterFields, https::RouteKey};
use serde_json::{Value, json};

use crate::{
    proxy::RUN_DIR,
    traffic::{LOG_DIRECTORY, LOG_FILE},
};

const ACCESS_LOGGER: &str = "http.log.access";
/// The files are in memory. Together they hold what netd has not read yet, as during its restart.
const FILE_MIB: u32 = 4;
const OLD_FILES: u32 = 3;
/// The parts of a request's target that can hold a password: the authority of an absolute URL, and the query.
const PRIVATE_PARTS_OF_TARGET: &str = r"^[^/?]*://[^/?]*|\?.*";
/// The fields that say who has asked for what. The figures of a route need none of them.
const PERSONAL_FIELDS: [&str; 5] = [
    "request>client_ip",
    "request>remote_ip",
    "request>remote_port",
    "request>uri",
    "agent",
];

/// Returns the top-level `logging`. Requests go to a file, and Caddy's other messages to standard error.
pub(super) fn logging(settings: &ClusterFields) -> Value {
    let access_file = json!({
        "output": "file",
        "filename": format!("{RUN_DIR}/{LOG_DIRECTORY}/{LOG_FILE}"),
        "roll_size_mb": FILE_MIB,
        "roll_keep": OLD_FILES,
        "roll_gzip": false,
    });
    // An empty key leaves its field out.
    let access_format = json!({
        "format": "json",
        "level_key": "",
        "name_key": "",
        "message_key": "",
        "time_format": "unix_nano",
        "duration_format": "nano",
    });

    json!({"logs": {
        "default": {"exclude": [ACCESS_LOGGER], "encoder": without_secrets(json!({"format": "json"}), settings)},
        "access": {"include": [ACCESS_LOGGER], "writer": access_file, "encoder": without_secrets(access_format, settings)},
    }})
}

/// Wraps an encoder in a filter. Caddy itself hides only four headers, but any header can carry a key.
fn without_secrets(encoder: Value, settings: &ClusterFields) -> Value {
    let mut fields = json!({"request>uri": {"filter": "regexp", "regexp": PRIVATE_PARTS_OF_TARGET, "value": ""}});
    for name in ["request>headers", "resp_headers", "user_id", "request>tls"] {
        fields[name] = json!({"filter": "delete"});
    }
    if settings.access_log_off {
        for name in PERSONAL_FIELDS {
            fields[name] = json!({"filter": "delete"});
        }
    }
    json!({"format": "filter", "wrap": encoder, "fields": fields})
}

/// Turns on the access log of `server`, whose routes must be complete.
pub(super) fn log_requests(server: &mut Value) {
    server["logs"] = json!({});
    if let Some(routes) = server["routes"].as_array_mut() {
        let user_agent = log_field("agent", "{http.request.header.User-Agent}");
        routes.insert(0, json!({"handle": [user_agent]}));
    }

    // The cause of a 502 then stands in the request's own line. Caddy no longer prints it for each request, which
    // would soon push its other messages out of the task's log.
    server["errors"] = json!({"routes": [{"handle": [
        log_field("error", "{http.error.message}"),
        log_field("upstream", "{http.reverse_proxy.upstream.hostport}"),
        {"handler": "static_response", "status_code": "{http.error.status_code}"},
    ]}]});
}

/// Returns the handler that names the route in a request's line. It must come before any handler that answers.
pub(super) fn name_route(key: &RouteKey) -> Value {
    log_field("route", &key.to_string())
}

/// Returns the handler that keeps a request out of the log, and so out of the figures.
pub(super) fn skip_log() -> Value {
    json!({"handler": "vars", "log_skip": true})
}

/// An `early` field is added before the next handler runs, so it is there even if the client's departure aborts that.
fn log_field(key: &str, value: &str) -> Value {
    json!({"handler": "log_append", "key": key, "value": value, "early": true})
}
