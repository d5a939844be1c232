//! The entry point for `tests/fuzz`, which cannot reach this package's private parsers otherwise.

use crate::{
    feed::position::Position,
    forward::{relay_wire, stream_query},
    http::labels::Selector,
};

/// Feeds `text` to the parsers of query parameters and relayed messages.
///
/// The results are ignored: the fuzzer only looks for panics.
pub fn open(text: &str) {
    let _ = text.parse::<Position>();
    let _ = Selector::try_from(text.to_owned());

    relay_wire::decode_request(text);
    relay_wire::decode_answer(text);
    stream_query::parse_bare_path(text);
}
