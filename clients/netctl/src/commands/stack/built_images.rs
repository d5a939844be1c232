//! Refuses a deployment whose images exist only on this host, before it changes anything.
//!
//! These checks run unless `--build` or `--push` is given. Those flags create *pushed images*, which netctl
//! copies to the nodes without a registry.

use model::{ApiError, Code, pushed_image};
use netd_compose::Conversion;

use super::{
    compose::Loaded,
    inventory::Inventory,
    plan::{image_of, name_of},
    selection::Selected,
};
use crate::{CommandResult, local_image};

/// Fails unless each service with `build` names an image that is in a registry.
///
/// Without `ask_registry`, the user vouches that the nodes have each named image.
pub(super) async fn check_pullable(
    loaded: &Loaded,
    is_selected: impl Fn(&str) -> bool,
    ask_registry: bool,
) -> CommandResult {
    let mut failed_services = Vec::new();
    let mut faults = Vec::new();
    let mut hint = String::new();
    for (key, image) in loaded
        .project
        .built_images()
        .into_iter()
        .filter(|(key, _)| is_selected(key))
    {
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
        failed_services.push(key);
    }
    if failed_services.is_empty() {
        return Ok(());
    }

    let compose = &loaded.command;
    let keys = failed_services.join(" ");
    hint.push_str(&format!("{compose} build {keys} && {compose} push {keys}"));
    hint.push_str("\nor deploy with --build, which needs no registry");
    Err(ApiError::new(Code::Invalid, faults.join("\n"), hint))
}

/// Refuses to replace a pushed image by one that no node can pull. The user has probably forgotten a flag.
pub(super) async fn check_replacements(cluster: &Inventory, wanted: &Conversion, selected: &Selected) -> CommandResult {
    for info in &cluster.services {
        if pushed_image::of_spec(&info.service.spec).is_none() {
            continue;
        }

        let body = wanted
            .requests
            .services
            .iter()
            .find(|body| selected.has_body(body) && name_of(body).eq_ignore_ascii_case(info.name.as_str()));
        if let Some(image) = body.map(image_of).filter(|image| pushed_image::digest(image).is_none())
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
