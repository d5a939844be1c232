//! Keeps `service publish --move --password-secret none` of netctl 0.5 working, which cannot send `lift_guards`.
//!
//! That netctl copies the holder's password into its patch. So if the patch has none, its user has removed it.

use axum::http::HeaderMap;
use model::{Intent, Name, ServiceSpec, format};
use netd_deployments::guards::admission;
use netd_https::check::TakenRoutes;
use netd_leader::task_check::CheckQuery;

use super::older_client;

/// Returns the query of a patch that results in `spec`, as today's netctl would have sent it.
pub(crate) fn complete_query(
    query: CheckQuery,
    headers: &HeaderMap,
    intent: &Intent,
    name: &Name,
    spec: &ServiceSpec,
) -> CheckQuery {
    // A node of 0.5 does not mark the requests of its own release's clients when it forwards them.
    let release = older_client::release(headers).unwrap_or(format::of(intent));
    let is_older_move = release < admission::RELEASE && query.taken_routes() != TakenRoutes::Refuse;

    if is_older_move && admission::costs_only_passwords(intent, name, spec) {
        query.lifting_guards()
    } else {
        query
    }
}
