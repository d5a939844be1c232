//! Resolves the references that Docker's clients use for objects, and makes ids in Swarm's format.

pub use netd_deployments::derived_id;
use ring::rand::{SystemRandom, generate};

use crate::{Error, Result};

/// Finds an object among `(id, name, object)` by its id, else by its name, else by a prefix of its id.
///
/// A name in the exact case wins over one in another case. Several equally good matches are an error. `kind` is
/// the noun for error messages.
pub fn lookup<T>(
    kind: &str,
    reference: &str,
    items: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>, T)>,
) -> Result<T> {
    if reference.is_empty() {
        return Err(Error::not_found(kind, reference));
    }

    let mut named = Vec::new();
    let mut other_case = Vec::new();
    let mut prefixed = Vec::new();
    for (id, name, item) in items {
        match (id.as_ref(), name.as_ref()) {
            (id, _) if id == reference => return Ok(item),
            (_, name) if name == reference => named.push(item),
            (_, name) if name.eq_ignore_ascii_case(reference) => other_case.push(item),
            (id, _) if id.starts_with(reference) => prefixed.push(item),
            _ => {}
        }
    }

    let best = [named, other_case, prefixed]
        .into_iter()
        .find(|found| !found.is_empty());
    let mut found = best.unwrap_or_default();
    match found.len() {
        0 | 1 => found.pop().ok_or_else(|| Error::not_found(kind, reference)),
        count => Err(Error::invalid(format!(
            "{kind} {reference} is ambiguous ({count} matches found)"
        ))),
    }
}

pub(crate) fn random_id() -> Result<String> {
    let random = generate(&SystemRandom::new()).map_err(|_| Error::new(500, "the kernel gave no random numbers"))?;
    Ok(derived_id(&[&u128::from_le_bytes(random.expose()).to_string()]))
}

/// Parses the query parameter `version` of an update. The error repeats dockerd's text.
pub fn parse_version(kind: &str, text: &str) -> Result<u64> {
    text.parse().map_err(|_| {
        Error::invalid(format!(
            "invalid {kind} version '{text}': strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_wins_over_a_name_and_a_name_over_a_prefix() {
        let items = [("abc", "xyz", 1), ("abd", "web", 2), ("xyz", "a", 3)];
        let found = ["xyz", "a", "WEB", "x", "ab", "we", ""].map(|x| lookup("node", x, items).map_err(|e| e.status));
        assert_eq!(found, [Ok(3), Ok(3), Ok(2), Ok(3), Err(400), Err(404), Err(404)]);
    }
}
