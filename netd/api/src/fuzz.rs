//! The entry point for `tests/fuzz`, which cannot reach this package's private parsers otherwise.

use axum::http::{HeaderMap, header::USER_AGENT};
use model::{Release, ServiceSpec};
use serde_json::Value;

use crate::{
    compat::older_client,
    feed::position::Position,
    forward::{relay_wire, stream_query},
    http::labels::Selector,
};

/// Feeds `text` to the parsers of query parameters, relayed messages and older clients' requests.
///
/// The results are ignored: the fuzzer only looks for panics.
pub fn open(text: &str) {
    let _ = text.parse::<Position>();
    let _ = Selector::try_from(text.to_owned());

    relay_wire::decode_request(text);
    relay_wire::decode_answer(text);
    stream_query::parse_bare_path(text);

    if let Ok(agent) = text.parse() {
        older_client::mark(&mut HeaderMap::from_iter([(USER_AGENT, agent)]));
    }
    if let Ok([stored, mut sent]) = serde_json::from_str::<[Value; 2]>(text) {
        older_client::keep_unseen::<ServiceSpec>(Release(0, 1), &stored, &mut sent);
    }
}
