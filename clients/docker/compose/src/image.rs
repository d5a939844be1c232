//! Validates and normalizes image references of the form `[REGISTRY/]NAME[:TAG][@DIGEST]`.

use std::sync::LazyLock;

use regex_lite::Regex;

use crate::error::{Result, refuse};

static REFERENCE: LazyLock<Regex> = LazyLock::new(|| {
    let label = "[[:alnum:]]+(?:-+[[:alnum:]]+)*";
    let registry = format!(r"(?:{label}(?:\.{label})*|\[[[:xdigit:]:]+\])(?::\d+)?");
    let part = r"[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*";
    let version = r"(?<tag>:\w[\w.-]{0,127})?(?:@(?<algorithm>[[:alnum:]]+):(?<hash>[[:xdigit:]]{32,}))?";
    Regex::new(&format!("^(?:{registry}/)?{part}(?:/{part})*{version}$")).expect("a valid pattern")
});

/// Checks a reference, and spells it as Docker's client does: with a tag, and without the name of Docker Hub.
pub fn normalize(image: &str) -> Result<String> {
    if image.is_empty() {
        refuse!("no image specified");
    }
    // An image id is a bare SHA-256.
    if image.len() == 64 && image.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(image.to_owned());
    }

    let (registry, path) = split_registry(image);
    let repository = path.split(':').next().unwrap_or_default();
    if repository.contains(char::is_uppercase) {
        refuse!("invalid reference format: repository name ({repository}) must be lowercase");
    }
    let Some(parts) = REFERENCE.captures(image) else {
        refuse!("invalid reference format");
    };

    let default_tag = match parts.name("hash").map(|hash| (&parts["algorithm"], hash.len())) {
        None if parts.name("tag").is_none() => ":latest",
        None | Some(("sha256", 64) | ("sha384", 96) | ("sha512", 128)) => "",
        Some(("sha256" | "sha384" | "sha512", _)) => refuse!("invalid checksum digest length"),
        Some(_) => refuse!("unsupported digest algorithm"),
    };

    Ok(match (registry, path.strip_prefix("library/")) {
        (Some(_), _) => format!("{image}{default_tag}"),
        (None, Some(official)) if !official.contains('/') => format!("{official}{default_tag}"),
        (None, _) => format!("{path}{default_tag}"),
    })
}

/// Splits a reference into its registry and the rest. For Docker Hub the registry is `None`, and an official
/// image gets its implied `library/`.
fn split_registry(image: &str) -> (Option<&str>, String) {
    let is_host = |host: &str| host == "localhost" || host.contains(['.', ':']) || host.contains(char::is_uppercase);
    let path = match image.split_once('/') {
        Some(("docker.io" | "index.docker.io", path)) => path,
        Some((host, path)) if is_host(host) => return (Some(host), path.to_owned()),
        _ => image,
    };
    let owner = if path.contains('/') { "" } else { "library/" };
    (None, format!("{owner}{path}"))
}
