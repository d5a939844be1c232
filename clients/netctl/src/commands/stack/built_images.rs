//! Refuses a service with `build` unless the nodes can pull its image.

use model::{ApiError, Code, pushed_image};
use netd_compose::Conversion;

use super::{
    compose::Loaded,
    inventory::Inventory,
    plan::{image_in, name_in},
};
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

/// Refuses to replace a pushed image by one that no node can pull. The user has probably forgotten a flag.
pub(super) async fn check_replacements(cluster: &Inventory, wanted: &Conversion) -> Run {
    for info in cluster
        .services
        .iter()
        .filter(|info| pushed_image::of_spec(&info.service.spec).is_some())
    {
        let body = wanted
            .requests
            .services
            .iter()
            .find(|body| name_in(body).eq_ignore_ascii_case(info.name.as_str()));
        if let Some(image) = body.map(image_in).filter(|image| pushed_image::digest(image).is_none())
            && let Some(why) = local_image::why_not_in_registry(image).await?
        {
            let message = format!(
                "{} runs a pushed image, and the nodes cannot pull {image} in its place: {why}",
                info.name
            );
            return Err(ApiError::new(
                Code::Invalid,
                message,
                "deploy with --build or --push; if each node has the image, with --resolve-image never",
            ));
        }
    }
    Ok(())
}
