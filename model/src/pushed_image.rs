//! The names of *pushed* images, which `netctl image push` stores on the cluster's nodes instead of in a registry.
//!
//! Such a name is `netd.invalid/NAME:DIGEST`, where the tag is the SHA-256 of the image's config.

use crate::{ApiError, Code, ServiceSpec, intent::Service};

/// No registry can have this name (RFC 2606).
pub const PREFIX: &str = "netd.invalid/";

const MAX_REPOSITORY_BYTES: usize = 200;
const DIGEST_DIGITS: usize = 64;
const SHORT_DIGEST_DIGITS: usize = 12;

/// Returns the hexadecimal digest in a pushed image's name, or `None` for any other name.
pub fn digest(image: &str) -> Option<&str> {
    let (repository, digest) = image.strip_prefix(PREFIX)?.split_once(':')?;
    (is_repository(repository) && is_digest(digest)).then_some(digest)
}

fn is_repository(text: &str) -> bool {
    text.len() <= MAX_REPOSITORY_BYTES
        && matches!(text.bytes().next(), Some(b'a'..=b'z' | b'0'..=b'9'))
        && text
            .bytes()
            .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-'))
}

fn is_digest(text: &str) -> bool {
    text.len() == DIGEST_DIGITS && text.bytes().all(|b| matches!(b, b'a'..=b'f' | b'0'..=b'9'))
}

/// Like [`digest`], but with an error for the user.
pub fn require_digest(image: &str) -> Result<&str, ApiError> {
    digest(image).ok_or_else(|| {
        let message = format!("{image:.300} is not the whole name of a pushed image");
        ApiError::new(Code::Invalid, message, "netctl image ls -q")
    })
}

/// Returns the pushed name of a local image: `team/shop:1` becomes `netd.invalid/shop:DIGEST`.
pub fn name(local: &str, digest: &str) -> String {
    let last = local.rsplit('/').next().unwrap_or_default();
    let repository = last.split([':', '@']).next().unwrap_or_default();
    format!("{PREFIX}{repository}:{digest}")
}

/// Abbreviates the digest in a pushed image's name, for display. Other names are returned unchanged.
pub fn short_name(image: &str) -> &str {
    digest(image).map_or(image, |digest| {
        &image[..image.len() - digest.len() + SHORT_DIGEST_DIGITS]
    })
}

/// Returns any image's name as tables show it: without `@DIGEST`, and abbreviated if its tag is a whole digest, as with
/// a pushed image or an image's id.
pub fn name_for_table(image: &str) -> &str {
    let name = crate::spec::image::without_digest(image);
    match name.rsplit_once(':') {
        Some((_, tag)) if is_digest(tag) => &name[..name.len() - DIGEST_DIGITS + SHORT_DIGEST_DIGITS],
        _ => name,
    }
}

/// Returns the specification's image if it is a pushed one.
pub fn of_spec(spec: &ServiceSpec) -> Option<&str> {
    spec.run().image.as_deref().filter(|image| digest(image).is_some())
}

/// Returns the pushed images that a service's tasks run now, or would run after a rollback.
pub fn of_service(service: &Service) -> impl Iterator<Item = &str> {
    let pending = service
        .rollout
        .iter()
        .flat_map(|rollout| &rollout.pending)
        .map(|pending| &*pending.spec);
    pending
        .chain([&service.spec])
        .chain(service.previous.as_deref())
        .filter_map(of_spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_the_repository_and_the_whole_digest() {
        let sum = "0a".repeat(32);
        for local in ["shop", "shop:1", "example.org:5000/team/shop:1", "shop@sha256:00"] {
            assert_eq!(short_name(&name(local, &sum)), "netd.invalid/shop:0a0a0a0a0a0a");
        }
        for other in [
            format!("shop:{sum}"),
            format!("{PREFIX}../x:{sum}"),
            format!("{PREFIX}shop:0a0a"),
        ] {
            assert_eq!(digest(&other), None, "{other}");
        }
    }

    #[test]
    fn tables_shorten_digests_and_keep_tags() {
        let digest = "0a".repeat(32);
        for (image, shown) in [
            ("example.org:5000/shop".to_owned(), "example.org:5000/shop"),
            (format!("postgres:16@sha256:{digest}"), "postgres:16"),
            (format!("{PREFIX}shop:{digest}"), "netd.invalid/shop:0a0a0a0a0a0a"),
            (format!("sha256:{digest}"), "sha256:0a0a0a0a0a0a"),
        ] {
            assert_eq!(name_for_table(&image), shown);
        }
    }
}
