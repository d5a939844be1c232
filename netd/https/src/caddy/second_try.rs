//! Sends a GET or HEAD once more if a task has closed the connection without an answer.
//!
//! Caddy's own retries cannot do that. One limit covers both the failed dials, which must go on while no task is ready,
//! and the requests that have reached a task, of which each may kill it. So Caddy repeats only dials, and an error
//! route has a second `reverse_proxy`. The guards, rewrites and log fields before it run only once.
//!
//! Below Caddy, Go also repeats such a request if a reused connection breaks. That ends with the first new connection.

use serde_json::{Value, json};

use super::text_response;

/// Combines two `reverse_proxy` handlers into one handler, which runs `second` if `first` has got no answer.
pub(super) fn combine(first: Value, second: Value) -> Value {
    // The test for a body raises an error of its own, which replaces that of the first try.
    let save_error =
        json!({"handler": "vars", "first_status": "{http.error.status_code}", "first_error": "{http.error.message}"});
    // An error that no route handles is dropped, and the request would go on to a route with a shorter path.
    let fail =
        json!({"handler": "error", "status_code": "{http.vars.first_status}", "error": "{http.vars.first_error}"});
    let is_unanswered = json!({"vars": {"{http.regexp.unanswered.0}": ["GET", "HEAD"]}});

    json!({
        "handler": "subroute",
        "routes": [{"handle": [first]}],
        "errors": {"routes": [
            {"handle": [save_error]},
            // The first try has consumed the body, if there was one.
            {"match": [is_unanswered], "handle": [branch_on_body(&fail, &second)]},
            {"handle": [fail]},
        ]},
    })
}

/// Returns a handler that runs `with_body` or `without_body`, and reads nothing from the client.
///
/// In HTTP/2, no header needs to announce a body. Go's `Request.ContentLength` is 0 only if there is none, but Caddy
/// shows that field to templates alone, and not to matchers. So a template raises an error whose status tells the
/// result. The template is constant, and never reaches the client.
fn branch_on_body(with_body: &Value, without_body: &Value) -> Value {
    // Caddy renders only a response of a textual type. That type must not remain for the real response.
    let template = concat!(
        r#"{{.RespHeader.Del "Content-Type"}}"#,
        "{{if .Req.ContentLength}}{{httpError 502}}{{else}}{{httpError 204}}{{end}}",
    );
    let has_no_body = json!({"vars": {"{http.error.status_code}": ["204"]}});

    json!({
        "handler": "subroute",
        "routes": [{"handle": [{"handler": "templates"}, text_response(template)]}],
        "errors": {"routes": [{"match": [has_no_body], "handle": [without_body]}, {"handle": [with_body]}]},
    })
}

/// Returns the `retry_match` of both handlers. It never matches, but captures the request's method as `unanswered`.
///
/// Caddy evaluates it only if a request fails after the dial, within `try_duration`. So a request that has waited in
/// vain for a task lacks the capture, and does not wait a second time.
pub(super) fn mark_unanswered() -> Value {
    json!([{"not": [{"vars_regexp": {"{http.request.method}": {"name": "unanswered", "pattern": ".*"}}}]}])
}
