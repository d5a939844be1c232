//! The handlers that ask for a password, with HTTP's Basic scheme (RFC 7617).
//!
//! Caddy checks the password of an unknown user against a hash that takes a second of CPU. That would show which users
//! exist, and a few such requests would stall all sites. So they are turned into requests of a *decoy* user, whose hash
//! costs as much as the real ones. Its password is the whole login, so Caddy's cache of results treats both kinds alike.

use std::collections::BTreeSet;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use super::{literal, subroute};
use crate::password::User;

const REALM: &str = "restricted";
/// A secret has no such user, since the line would be a comment. With its colon it fills whole groups of base64, so it
/// can be put in front of an encoded login.
const DECOY: &str = "#none";

/// Returns a handler that lets only `users` pass, and responds with 401 to everybody else.
pub(super) fn require_password(users: &[User]) -> Value {
    let hashed = Vec::from_iter(
        users
            .iter()
            .filter_map(|user| Some((literal(&user.name), user.hash()?))),
    );
    // A hash is `$2b$COST$` and 53 characters. Nobody knows a password for which these are all zero.
    let cost = hashed.iter().filter_map(|(_, hash)| hash.get(4..6)).max();
    let decoy = (
        DECOY.to_owned(),
        format!("$2b${}${}", cost.unwrap_or("05"), ".".repeat(53)),
    );
    let accounts = hashed
        .iter()
        .chain([&decoy])
        .map(|(name, hash)| json!({"username": name, "password": hash}));
    let check = json!({
        "handler": "authentication",
        "providers": {"http_basic": {"accounts": Value::from_iter(accounts), "realm": REALM, "hash_cache": {}}},
    });

    let decoy_login = format!("Basic {}", BASE64_STANDARD.encode(format!("{DECOY}:")));
    let as_decoy = json!({
        "handler": "headers",
        "request": {"replace": {"Authorization": [{"search_regexp": "^(?i:basic) ", "replace": decoy_login}]}},
    });
    // The placeholder joins repeated headers, so the pattern sees the first, which is the one that Caddy checks.
    let pattern = json!({"pattern": known_users_pattern(users)});
    let names_a_user = json!({"vars_regexp": {"{http.request.header.Authorization}": pattern}});

    subroute(vec![
        json!({"match": [{"not": [names_a_user]}], "handle": [as_decoy]}),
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
    fn an_unknown_user_costs_as_much_as_a_known_one() {
        let hash = bcrypt::hash_with_salt("pw", 6, [7; 16]).unwrap().to_string();
        for (line, cost) in [("ann:pw".to_owned(), 5), (format!("ann:{hash}"), 6)] {
            let secrets = std::collections::BTreeMap::from([("staff", line)]);
            let handler = require_password(&crate::password::read_users(&secrets, "staff").unwrap());

            let [for_unknown, for_all] = [0, 1].map(|index| &handler["routes"][index]["handle"][0]);
            let login = &for_unknown["request"]["replace"]["Authorization"][0]["replace"];
            assert_eq!(login, "Basic I25vbmU6");
            let decoy = for_all["providers"]["http_basic"]["accounts"][1]["password"]
                .as_str()
                .unwrap();
            assert_eq!(decoy.parse::<bcrypt::HashParts>().unwrap().get_cost(), cost);
        }
    }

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
