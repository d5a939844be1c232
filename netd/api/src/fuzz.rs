//! Feeds one input to the parsers of parameters, and of requests and answers that other nodes relay.

use crate::{feed::position::Position, labels::Selector, relay_wire, stream_query};

pub fn open(text: &str) {
    let _ = text.parse::<Position>();
    let _ = Selector::try_from(text.to_owned());
    relay_wire::decode_request(text);
    relay_wire::decode_answer(text);
    stream_query::request(text);
}
