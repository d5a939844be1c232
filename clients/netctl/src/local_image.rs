//! Compares images in this host's Docker with their registry, to catch one that was built but not pushed.
//!
//! When netd stores a service, it *pins* the image: it appends the digest that the tag has in the registry.
//! The tasks run that digest, whatever this host has under the tag.

use std::{path::Path, time::Duration};

use model::{ApiError, ServiceSpec, pushed_image, spec::image::without_digest};
use netd_docker_client::{Docker, DockerError, escape};
use netd_util::shell::Word;
use serde_json::Value;

use crate::{docker_credentials::registry_auth, output::stderr};

const DOCKER_SOCKET: &str = "/run/docker.sock";
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(30);

/// An image in this host's Docker.
pub(crate) struct LocalImage {
    pub(crate) id: String,
    /// Its names of the form `REPOSITORY@DIGEST`.
    pub(crate) repo_digests: Vec<String>,
}

impl LocalImage {
    /// Whether netd has pinned the reference `pinned` to this image.
    pub(crate) fn has_digest_of(&self, pinned: &str) -> bool {
        let digest = pinned.split_once('@').map(|(_, digest)| digest);
        digest.is_some_and(|digest| self.repo_digests.iter().any(|name| name.ends_with(digest)))
    }

    /// Whether the repository of the normalized name `image` has this image, even if its tag has moved on since.
    ///
    /// Docker's classic store records a digest only at a pull or a push. containerd's store lists each image's own id
    /// as its digest, so there the registry is asked.
    pub(crate) async fn is_in_registry(&self, image: &str) -> Result<bool, ApiError> {
        let tagged = without_digest(image);
        let repository = tagged.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
        let repository = repository.map_or(tagged, |(repository, _)| repository);
        match self.repo_digests.iter().find(|name| without_digest(name) == repository) {
            None => Ok(false),
            Some(name) if name.ends_with(&self.id) => {
                Ok(ask_registry(name).await?.is_some_and(|answer| answer.is_ok()))
            }
            Some(_) => Ok(true),
        }
    }
}

/// Prints a note if this host's Docker has another image under the tag that netd has pinned, or one that it could not pin.
pub(crate) async fn note_difference(stored: &ServiceSpec) {
    let Some(pinned) = stored.run().image.as_deref() else {
        return;
    };
    if pushed_image::of_spec(stored).is_some() {
        return;
    }

    let docker = Docker::unversioned(Path::new(DOCKER_SOCKET), INSPECT_TIMEOUT);
    let local = docker.get(&inspect_path("images", without_digest(pinned))).await;
    if let Some(note) = local.ok().and_then(|local| describe_difference(pinned, &local)) {
        stderr(&note);
    }
}

/// Returns the registry's error for `image`, or `None` if it has the image or this host has no Docker to ask it.
pub(crate) async fn why_not_in_registry(image: &str) -> Result<Option<String>, ApiError> {
    let answer = ask_registry(image).await?;
    Ok(answer.and_then(Result::err).map(|error| error.to_string()))
}

/// Asks the registry for `image` through this host's Docker. Returns `None` if there is no Docker.
async fn ask_registry(image: &str) -> Result<Option<Result<(), DockerError>>, ApiError> {
    let docker = Docker::unversioned(Path::new(DOCKER_SOCKET), REGISTRY_TIMEOUT);
    if docker.get::<Value>("/version").await.is_err() {
        return Ok(None);
    }

    let credentials = registry_auth(image)?.unwrap_or_default();
    let path = inspect_path("distribution", image);
    let answer = docker.get_bytes(&path, &[("x-registry-auth", &credentials)]).await;
    Ok(Some(answer.map(drop)))
}

/// Returns the path that describes `image` in a `collection` of Docker's API.
fn inspect_path(collection: &str, image: &str) -> String {
    format!("/{collection}/{}/json", escape(image))
}

/// Returns a note unless `local`, Docker's description of an image, has the digest in `pinned`.
fn describe_difference(pinned: &str, local: &Value) -> Option<String> {
    let Some((tag, digest)) = pinned.split_once('@') else {
        return Some(format!(
            "note: each node runs its own image named {pinned}; --push gives all the one of this host\n"
        ));
    };

    let mut digests = local["RepoDigests"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    if digests.any(|known| known.ends_with(digest)) {
        return None;
    }
    Some(format!(
        "note: {tag} on this host differs from the registry's ({digest:.19}), which the tasks run; \
             if you have rebuilt it, try: docker push {tag}\n",
        tag = Word(&tag)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_mistyped_image_stays_within_its_path() {
        for (image, path) in [
            ("r:5000/a/b:1@sha256:aa", "/images/r:5000/a/b:1@sha256:aa/json"),
            ("a/json?b", "/images/a/json%3Fb/json"),
            ("a b#c%", "/images/a%20b%23c%25/json"),
        ] {
            assert_eq!(inspect_path("images", image), path);
        }
    }

    #[test]
    fn only_another_image_gets_a_note() {
        let note = |digests| describe_difference("r/a:1@sha256:aa", &json!({"RepoDigests": digests}));
        assert_eq!(note(json!(["r/b@sha256:bb", "r/a@sha256:aa"])), None);
        for rebuilt in [json!(["r/a@sha256:bb"]), json!([])] {
            assert!(note(rebuilt).unwrap().contains("r/a:1 on this host differs"));
        }
    }
}
