//! The handlers that ask for a password, with HTTP's Basic scheme (RFC 7617).
//!
//! A request with an unknown user is answered sooner than one with a wrong password, so a stranger can tell whether a
//! user exists.

use std::collections::BTreeSet;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use super::{literal, static_response, subroute};
use crate::password::User;

const REALM: &str = "restricted";

/// Returns a handler that lets only `users` pass, and responds with 401 to everybody else.
pub(super) fn require_password(users: &[User]) -> Value {
    let accounts = users
        .iter()
        .filter_map(|user| Some(json!({"username": literal(&user.name), "password": user.hash()?})));
    let check = json!({
        "handler": "authentication",
        "providers": {"http_basic": {"accounts": Value::from_iter(accounts), "realm": REALM, "hash_cache": {}}},
    });

    // For an unknown user, Caddy checks a dummy hash that takes a second of CPU. A few such requests would stall all
    // sites, so they are answered before that.
    let mut challenge = static_response(401);
    challenge["headers"] = json!({"WWW-Authenticate": [format!("Basic realm=\"{REALM}\"")]});
    // The placeholder joins repeated headers, so the pattern sees the first, which is the one that Caddy checks.
    let pattern = json!({"pattern": known_users_pattern(users)});
    let names_a_user = json!({"vars_regexp": {"{http.request.header.Authorization}": pattern}});

    subroute(vec![
        json!({"match": [{"not": [names_a_user]}], "handle": [challenge]}),
        json!({"handle": [check]}),
    ])
}

/// Returns a regular expression for the values of `Authorization` that name one of `users`.
fn known_users_pattern(users: &[User]) -> String {
    let prefixes = Vec::from_iter(
        users
            .iter()
            .map(|user| base64_prefix_pattern(&format!("{}:", user.name))),
    );
    format!("^(?i:basic) (?:{})", prefixes.join("|"))
}

/// Returns a regular expression for the start of the base64 of any text that begins with `start`.
fn base64_prefix_pattern(start: &str) -> String {
    let encoded = BASE64_STANDARD.encode(start);
    let fixed_chars = start.len() * 8 / 6;
    let fixed = encoded[..fixed_chars].replace('+', "[+]");
    if start.len().is_multiple_of(3) {
        return fixed;
    }

    // The next character has the last bits of `start`, and the first bits of the byte that follows.
    let mut next_chars = BTreeSet::new();
    for next_byte in 0..=u8::MAX {
        let encoded = BASE64_STANDARD.encode([start.as_bytes(), &[next_byte]].concat());
        next_chars.extend(encoded.chars().nth(fixed_chars));
    }
    format!("{fixed}[{}]", String::from_iter(next_chars))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pattern_has_exactly_the_bits_of_the_user() {
        for (start, pattern) in [
            ("al:", "YWw6"),
            ("ann:", "YW5uO[ghijklmnopqrstuv]"),
            ("anna:", "YW5uYT[opqr]"),
        ] {
            assert_eq!(base64_prefix_pattern(start), pattern);
        }
    }
}
