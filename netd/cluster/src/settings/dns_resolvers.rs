//! Parses and shows the setting `acme-dns-resolvers`.

use std::net::{IpAddr, SocketAddr};

use model::text::unquoted;

const DNS_PORT: u16 = 53;
const MAX_RESOLVERS: usize = 8;

/// Returns each resolver as `ADDRESS:PORT`, which is the form that lego takes. An empty list means the host's.
pub(super) fn parse(value: &str) -> Option<Vec<String>> {
    let value = unquoted(value);
    if value.eq_ignore_ascii_case("system") || value.eq_ignore_ascii_case("none") {
        return Some(Vec::new());
    }

    let words = value.split(|c: char| c == ',' || c == ';' || c.is_whitespace());
    let resolvers: Vec<String> = words
        .filter(|word| !word.is_empty())
        .map(|word| Some(parse_resolver(word)?.to_string()))
        .collect::<Option<_>>()?;
    (resolvers.len() <= MAX_RESOLVERS).then_some(resolvers)
}

fn parse_resolver(word: &str) -> Option<SocketAddr> {
    if let Ok(address) = word.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Some(SocketAddr::new(address, DNS_PORT));
    }
    word.parse().ok().filter(|address: &SocketAddr| address.port() != 0)
}

pub(super) fn show(resolvers: &[String]) -> String {
    match resolvers {
        [] => "system".to_owned(),
        all => all.join(","),
    }
}
