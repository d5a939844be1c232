//! Sends a GET or HEAD once more if a task has closed the connection without an answer.
//!
//! Caddy's own retries cannot do that. One limit covers both the failed dials, which must go on while no task is ready,
//! and the requests that have reached a task, of which each may kill it. So Caddy repeats only dials, and an error
//! route has a second `reverse_proxy`. The guards, rewrites and log fields before it run only once.

use serde_json::{Value, json};

/// Combines two `reverse_proxy` handlers into one handler, which runs `second` if `first` has got no answer.
pub(super) fn combine(first: Value, second: Value) -> Value {
    // The first try has consumed the body.
    let has_body = json!([
        {"header_regexp": {"Content-Length": {"pattern": "[1-9]"}}},
        {"header": {"Transfer-Encoding": ["*"]}},
    ]);
    let may_repeat = json!({"vars": {"{http.regexp.unanswered.0}": ["GET", "HEAD"]}, "not": has_body});
    // An error that no route handles is dropped, and the request would go on to a route with a shorter path.
    let fail = json!({"handler": "error", "status_code": "{http.error.status_code}", "error": "{http.error.message}"});

    json!({
        "handler": "subroute",
        "routes": [{"handle": [first]}],
        "errors": {"routes": [{"match": [may_repeat], "handle": [second]}, {"handle": [fail]}]},
    })
}

/// Returns the `retry_match` of both handlers. It never matches, but captures the request's method as `unanswered`.
///
/// Caddy evaluates it only if a request fails after the dial, within `try_duration`. So a request that has waited in
/// vain for a task lacks the capture, and does not wait a second time.
pub(super) fn mark_unanswered() -> Value {
    json!([{"not": [{"vars_regexp": {"{http.request.method}": {"name": "unanswered", "pattern": ".*"}}}]}])
}
