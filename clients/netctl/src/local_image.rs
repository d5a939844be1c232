//! Asks this host's Docker about images that the user has built.

use std::time::Duration;

use model::{ApiError, ServiceSpec, pushed_image, spec::image::without_digest};
use netd_client::Client;
use serde_json::Value;

use crate::{docker_credentials::registry_auth, output::stderr};

const DOCKER_SOCKET: &str = "/run/docker.sock";

/// Prints a note if this host's Docker has another image under the tag that netd has pinned, or one that it could not pin.
pub(crate) async fn note_difference(stored: &ServiceSpec) {
    let Some(pinned) = stored
        .run()
        .image
        .as_deref()
        .filter(|_| pushed_image::of_spec(stored).is_none())
    else {
        return;
    };
    let docker = Client::new(DOCKER_SOCKET).with_timeout(Duration::from_secs(2));
    let local = docker.get(&format!("/images/{}/json", without_digest(pinned))).await;
    if let Some(note) = local.ok().and_then(|local| difference(pinned, &local)) {
        stderr(&note);
    }
}

/// `None` also if this host has no Docker to ask the registry.
pub(crate) async fn why_not_in_registry(image: &str) -> Result<Option<String>, ApiError> {
    let docker = Client::new(DOCKER_SOCKET).with_timeout(Duration::from_secs(30));
    if docker.get::<Value>("/version").await.is_err() {
        return Ok(None);
    }
    let docker = docker.with_header("x-registry-auth", &registry_auth(image)?.unwrap_or_default());
    let answer = docker.get::<Value>(&format!("/distribution/{image}/json")).await;
    // The client quotes the start of an answer that is not netd's.
    let dockers_words = |e: ApiError| {
        let words = e.message.rsplit(r#"{"message":""#).next().unwrap_or_default();
        words.trim_end_matches(['"', '}']).to_owned()
    };
    Ok(answer.err().map(dockers_words))
}

fn difference(pinned: &str, local: &Value) -> Option<String> {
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
    (!digests.any(|known| known.ends_with(digest))).then(|| {
        format!(
            "note: {tag} on this host differs from the registry's ({digest:.19}), which the tasks run; \
             if you have rebuilt it, try: docker push {tag}\n"
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_another_image_gets_a_note() {
        let note = |digests| difference("r/a:1@sha256:aa", &json!({"RepoDigests": digests}));
        assert_eq!(note(json!(["r/b@sha256:bb", "r/a@sha256:aa"])), None);
        for rebuilt in [json!(["r/a@sha256:bb"]), json!([])] {
            assert!(note(rebuilt).unwrap().contains("r/a:1 on this host differs"));
        }
    }
}
