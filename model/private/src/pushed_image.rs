//! Names of the images that the cluster holds itself: `netd.invalid/NAME:DIGEST`.

use released_model::{ApiError, Code, ServiceSpec, intent::Service};

/// No registry can have this name (RFC 2606).
pub const PREFIX: &str = "netd.invalid/";

/// The SHA-256 of the image's config in hexadecimal. `None`: it is no pushed image.
pub fn digest(image: &str) -> Option<&str> {
    let (repository, digest) = image.strip_prefix(PREFIX)?.split_once(':')?;
    let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let is_valid = repository.len() <= 200
        && repository.bytes().next().is_some_and(is_plain)
        && repository.bytes().all(|b| is_plain(b) || b"._-".contains(&b))
        && digest.len() == 64
        && digest.bytes().all(|b| is_plain(b) && b.is_ascii_hexdigit());
    is_valid.then_some(digest)
}

pub fn require_digest(image: &str) -> Result<&str, ApiError> {
    digest(image).ok_or_else(|| {
        let message = format!("{image:.300} is not the whole name of a pushed image");
        ApiError::new(Code::Invalid, message, "netctl image ls -q")
    })
}

/// The name in the cluster for a local image such as `team/shop:1`.
pub fn name(local: &str, digest: &str) -> String {
    let last = local.rsplit('/').next().unwrap_or_default();
    let repository = last.split([':', '@']).next().unwrap_or_default();
    format!("{PREFIX}{repository}:{digest}")
}

/// The name as people read it, with 12 digits. Other images keep theirs.
pub fn short(image: &str) -> &str {
    digest(image).map_or(image, |digest| &image[..image.len() - digest.len() + 12])
}

pub fn of_spec(spec: &ServiceSpec) -> Option<&str> {
    spec.run().image.as_deref().filter(|image| digest(image).is_some())
}

/// Those that its tasks run now, and that of a rollback.
pub fn of_service(service: &Service) -> impl Iterator<Item = &str> {
    let pending = service.rollout.iter().flat_map(|r| &r.pending).map(|p| &*p.spec);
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
            assert_eq!(short(&name(local, &sum)), "netd.invalid/shop:0a0a0a0a0a0a");
        }
        for other in [
            format!("shop:{sum}"),
            format!("{PREFIX}../x:{sum}"),
            format!("{PREFIX}shop:0a0a"),
        ] {
            assert_eq!(digest(&other), None, "{other}");
        }
    }
}
