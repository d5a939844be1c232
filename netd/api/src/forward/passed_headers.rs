//! The headers that travel with a request to the leader, and back with its answer.

use axum::http::{HeaderMap, HeaderValue, header};
use model::api::REQUEST_HEADER;
use netd_peer::{CALLER_HEADER, Caller};

use crate::http::repeatable::Repeatable;

/// Copies the headers that are forwarded: netd's own, the content type, and those of conditional requests.
pub(crate) fn select(headers: &HeaderMap) -> HeaderMap {
    let standard = [
        header::CONTENT_TYPE,
        header::ETAG,
        header::IF_MATCH,
        header::IF_NONE_MATCH,
    ];
    headers
        .iter()
        .filter(|(name, _)| name.as_str().starts_with("netd-") || standard.contains(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Returns the headers to forward with `req`. Its id and caller replace whatever the client has claimed.
pub(crate) fn of_request(req: &Repeatable) -> HeaderMap {
    let mut headers = select(&req.headers);
    let caller: Caller = req.extensions.get().cloned().unwrap_or_default();
    headers.insert(CALLER_HEADER, caller.to_header());
    if let Ok(id) = HeaderValue::from_str(&format!("{:032x}", req.id)) {
        headers.insert(REQUEST_HEADER, id);
    }
    headers
}
