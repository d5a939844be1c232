//! The images of services with `build`. Either `--build` builds them, or the nodes must have a way to get them.

use std::collections::BTreeSet;

use model::{ApiError, Code};
use netd_compose::Conversion;

use super::{
    compose::{self, Loaded},
    deploy_args::Deploy,
    pushed_images::used_images,
    selection::Selected,
};
use crate::{CommandResult, local_image, output::stderr, push};

/// Builds each image that the selected services or their steps run, once. Returns the images' names.
pub(super) fn build(
    args: &Deploy,
    loaded: &Loaded,
    wanted: &mut Conversion,
    selected: &Selected,
) -> Result<BTreeSet<String>, ApiError> {
    let mut images = loaded.project.built_images();
    let used = used_images(wanted, selected);
    let is_unused = |image: &String, key| selected.has_key(key) && !used.contains(image);
    if let Some((unused, _)) = images.iter().find(|(image, key)| is_unused(image, key)) {
        // The names can differ because Compose reads `.env`, and `docker stack` does not.
        return Err(ApiError::new(
            Code::Invalid,
            format!("Compose builds {unused}, which no service of the stack runs"),
            "export the variables in its name, or add --spec compose",
        ));
    }

    images.retain(|image, _| used.contains(image));
    if images.is_empty() {
        stderr("note: no service has `build`; --push copies images that this host has already\n");
        return Ok(BTreeSet::new());
    }

    let keys = Vec::from_iter(images.values().copied());
    let mut multi_platform = loaded.project.multi_platform_builds();
    multi_platform.retain(|key| keys.contains(key));
    push::build::check_compose_loads(&multi_platform)?;
    compose::build(&args.files.compose_file, &args.compose, loaded.project.name(), &keys)?;
    Ok(images.into_keys().collect())
}

/// Fails if the project builds one of `images`, which the nodes are to pull, and no registry has it.
pub(super) async fn check_pullable(loaded: &Loaded, images: &BTreeSet<String>) -> CommandResult {
    let mut built = loaded.project.built_images();
    built.retain(|image, _| images.contains(image));

    let mut failed_services = Vec::new();
    let mut faults = Vec::new();
    let mut hint = String::new();
    for (image, key) in built {
        // Nobody can push to a name without a slash: those are Docker's official images.
        let fault = if !image.contains('/') {
            hint.push_str(&format!(
                "give {key} the line `image: REGISTRY/{}`\n",
                key.to_lowercase()
            ));
            "names no image in a registry".to_owned()
        } else if let Some(why) = local_image::why_not_in_registry(&image).await? {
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
