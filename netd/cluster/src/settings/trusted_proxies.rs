//! Parses, shows and checks the setting `trusted-proxies`.

use std::net::IpAddr;

use ipnet::IpNet;
use model::{ApiError, Code, limits::MAX_TRUSTED_PROXIES, text::unquoted};

/// Reads addresses and prefixes. CDNs publish theirs one on a line, so white space separates them as a comma does.
pub(super) fn parse(text: &str) -> Option<Vec<IpNet>> {
    let text = unquoted(text.trim_start_matches('\u{feff}'));
    if text.eq_ignore_ascii_case("none") {
        return Some(Vec::new());
    }

    let mut prefixes = Vec::new();
    let words = text.split(|c: char| c == ',' || c == ';' || c.is_whitespace());
    for word in words.filter(|word| !word.is_empty()) {
        let prefix = match word.parse::<IpAddr>() {
            Ok(address) => IpNet::from(address.to_canonical()),
            Err(_) => word.parse::<IpNet>().ok()?.trunc(),
        };
        if !prefixes.contains(&prefix) {
            prefixes.push(prefix);
        }
        if prefixes.len() > MAX_TRUSTED_PROXIES {
            return None;
        }
    }
    Some(prefixes)
}

pub(super) fn show(prefixes: &[IpNet]) -> String {
    if prefixes.is_empty() {
        return "none".to_owned();
    }
    Vec::from_iter(prefixes.iter().map(IpNet::to_string)).join(",")
}

/// Refuses to trust the whole internet.
pub(super) fn check(prefixes: &[IpNet]) -> Result<(), ApiError> {
    match prefixes.iter().find(|prefix| prefix.prefix_len() == 0) {
        Some(everybody) => Err(ApiError::new(
            Code::Invalid,
            format!("trusted-proxies: with {everybody}, any client could claim any address, and pass --allow-from"),
            "list the addresses from which your proxies connect",
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_as_people_paste_it() {
        for (text, expected) in [
            ("None", Some("none")),
            ("", Some("none")),
            ("192.0.2.1, 2001:db8::/32", Some("192.0.2.1/32,2001:db8::/32")),
            ("192.0.2.9/24\r\n192.0.2.0/24\r\n", Some("192.0.2.0/24")),
            ("::ffff:192.0.2.1", Some("192.0.2.1/32")),
            ("proxy.example.com", None),
            ("192.0.2.0/33", None),
        ] {
            assert_eq!(parse(text).as_deref().map(show).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn everybody_is_no_proxy() {
        assert!(check(&parse("10.0.0.0/8").unwrap()).is_ok());
        assert!(check(&parse("10.0.0.0/8,::/0").unwrap()).is_err());
    }
}
