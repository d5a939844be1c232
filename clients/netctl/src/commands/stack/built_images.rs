//! Refuses a service with `build` unless the nodes can pull its image.

use model::{ApiError, Code};

use super::compose::Loaded;
use crate::{Run, local_image};

/// Without `ask_registry`, the user vouches that the nodes have each named image.
pub(super) async fn check(loaded: &Loaded, ask_registry: bool) -> Run {
    let (mut keys, mut faults, mut hint) = (Vec::new(), Vec::new(), String::new());
    for (key, image) in loaded.project.built_images() {
        // Nobody can push to a name without a slash: those are Docker's official images.
        let fault = if image.is_empty() || (ask_registry && !image.contains('/')) {
            hint.push_str(&format!(
                "give {key} the line `image: REGISTRY/{}`\n",
                key.to_lowercase()
            ));
            "names no image in a registry".to_owned()
        } else if ask_registry && let Some(why) = local_image::why_not_in_registry(image).await? {
            format!("its image {image} is not pushed: {why}")
        } else {
            continue;
        };
        faults.push(format!("service {key} has `build`, but {fault}"));
        keys.push(key);
    }
    if keys.is_empty() {
        return Ok(());
    }
    let (compose, keys) = (&loaded.command, keys.join(" "));
    hint.push_str(&format!("{compose} build {keys} && {compose} push {keys}"));
    hint.push_str("\nor deploy with --build, which needs no registry");
    Err(ApiError::new(Code::Invalid, faults.join("\n"), hint))
}
