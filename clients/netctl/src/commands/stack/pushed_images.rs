//! `stack deploy --push` and `--build`: copies images from this host's Docker to the nodes, without a
//! registry.
//!
//! A pushed image gets a new name in the cluster. That name replaces the local one in the services, and in
//! their hooks (the steps of `pre_start`). A service keeps its pushed image until a flag pushes another one, or
//! the files name another image.

use std::collections::BTreeSet;

use model::{
    ApiError, Code,
    api::{ImagePush, ServiceInfo},
    pushed_image,
};
use netd_compose::{Conversion, IMAGE_LABEL, STACK_LABEL};
use netd_deployments::PUSHED_FROM_LABEL;
use serde_json::json;

use super::{
    bodies::{image_of, name_of},
    deploy_args::{Deploy, Resolve},
    selection::Selected,
};
use crate::{context::Context, local_image, push};

/// Pushes the images that the flags ask for, and writes their names and those of earlier pushes into `wanted`.
///
/// `built` are the images that `--build` has just built. Returns the images that are neither pushed nor deployed yet.
pub(super) async fn push_or_keep(
    cx: &Context,
    deploy: &Deploy,
    stack: &str,
    built: &BTreeSet<String>,
    wanted: &mut Conversion,
    selected: &Selected,
) -> Result<BTreeSet<String>, ApiError> {
    let args = &deploy.images;
    let mut deployed: Vec<ServiceInfo> = cx.client.get("/v1/services").await?;
    deployed.retain(|info| label(info, STACK_LABEL) == Some(stack));

    let mut new_images = BTreeSet::new();
    for image in used_images(wanted, selected) {
        let users = Vec::from_iter(deployed.iter().filter(|info| runs_image(info, &image)));
        let is_built = built.contains(&image);
        if (is_built || args.push) && needs_push(&image, is_built, &users).await? {
            let pushed = push::for_service(cx, &image, deploy.dry_run).await?;
            replace_image(wanted, selected, &image, |_| Some(pushed.clone()));
        } else if deploy.resolve_image != Resolve::Never && can_keep_pushed(&image, &users).await? {
            replace_image(wanted, selected, &image, |service| kept_image(service, &users));
            let note = format!("the image {image} stays as it was pushed; --build or --push replaces it");
            wanted.notes.push(note);
        } else {
            if args.push {
                wanted
                    .notes
                    .push(format!("{image} is not copied, so the nodes pull it"));
            }
            if users.is_empty() {
                new_images.insert(image);
            }
        }
    }
    Ok(new_images)
}

/// Returns the images of the selected services and their hooks, except those that have a pushed image's name already.
pub(super) fn used_images(wanted: &mut Conversion, selected: &Selected) -> BTreeSet<String> {
    let bodies = wanted.requests.services.iter().filter(|body| selected.has_body(body));
    let mut images = BTreeSet::from_iter(bodies.map(|body| image_of(body).to_owned()));
    for (_, hooks) in wanted.hooks.iter_mut().filter(|(name, _)| selected.has_name(name)) {
        images.extend(hooks.iter_mut().filter_map(|hook| hook.image_mut().cloned()));
    }
    images.retain(|image| pushed_image::digest(image).is_none());
    images
}

fn label<'a>(info: &'a ServiceInfo, key: &str) -> Option<&'a str> {
    info.service.spec.labels.get(key).map(String::as_str)
}

fn pushed_name(info: &ServiceInfo) -> Option<&str> {
    pushed_image::of_spec(&info.service.spec)
}

/// Whether a service runs what the files call `image`, pushed or not.
fn runs_image(info: &ServiceInfo, image: &str) -> bool {
    match pushed_name(info).and_then(pushed_image::digest) {
        Some(digest) => {
            pushed_name(info) == Some(&pushed_image::name(image, digest))
                && label(info, PUSHED_FROM_LABEL).is_none_or(|source| source == image)
        }
        None => label(info, IMAGE_LABEL)
            .is_some_and(|spelled| netd_compose::normalize_image(spelled).is_ok_and(|name| name == image)),
    }
}

/// Whether `--push` or `--build` copies `image`. `users` are the deployed services that run it.
///
/// A change between a pushed image and the registry's would restart them, so they decide before the registry does.
async fn needs_push(image: &str, is_built: bool, users: &[&ServiceInfo]) -> Result<bool, ApiError> {
    let Some(local) = push::inspect(image)? else {
        return Ok(is_built);
    };
    if users.iter().any(|info| pushed_name(info).is_some()) {
        return Ok(true);
    }

    let mut pinned = users.iter().filter_map(|info| info.service.spec.run().image.as_deref());
    if pinned.any(|name| local.has_digest_of(name)) {
        return Ok(false);
    }
    Ok(is_built || !local.is_in_registry(image).await?)
}

/// Whether one of `users` has a pushed image that stands for `image`.
async fn can_keep_pushed(image: &str, users: &[&ServiceInfo]) -> Result<bool, ApiError> {
    let pushed = Vec::from_iter(users.iter().filter(|info| pushed_name(info).is_some()));
    if pushed.iter().any(|info| label(info, PUSHED_FROM_LABEL).is_some()) {
        return Ok(true);
    }
    // Without the label, only the repository is known, and the files may name another tag by now.
    match pushed.first() {
        Some(info) if local_image::why_not_in_registry(image).await?.is_some() => {
            let message = format!("{} runs a pushed image, and no registry has {image}", info.name);
            Err(ApiError::new(Code::Conflict, message, "add --build or --push"))
        }
        _ => Ok(false),
    }
}

/// Returns the pushed image of `service` if it is among `users`, and otherwise that of another one.
fn kept_image(service: &str, users: &[&ServiceInfo]) -> Option<ImagePush> {
    let own = users
        .iter()
        .find(|info| info.name.as_str().eq_ignore_ascii_case(service));
    let info = own.or(users.iter().find(|info| pushed_name(info).is_some()))?;
    Some(ImagePush {
        name: pushed_name(info)?.to_owned(),
        platform: info.service.spec.platforms.first().cloned().unwrap_or_default(),
    })
}

/// Replaces `image` in the selected services and their hooks by what `pushed_for` returns for the service's name.
fn replace_image(
    wanted: &mut Conversion,
    selected: &Selected,
    image: &str,
    pushed_for: impl Fn(&str) -> Option<ImagePush>,
) {
    for body in wanted
        .requests
        .services
        .iter_mut()
        .filter(|body| selected.has_body(body))
    {
        let Some(pushed) = pushed_for(name_of(body)) else {
            continue;
        };

        let hooks = wanted.hooks.get_mut(name_of(body)).into_iter().flatten();
        for name in hooks.filter_map(|hook| hook.image_mut()).filter(|name| *name == image) {
            name.clone_from(&pushed.name);
        }

        if image_of(body) == image {
            // A pushed image has a single platform, so only nodes of that platform can run it.
            if let Some((os, architecture)) = pushed.platform.split_once('/') {
                body["TaskTemplate"]["Placement"]["Platforms"] = json!([{"OS": os, "Architecture": architecture}]);
            }
            body["TaskTemplate"]["ContainerSpec"]["Image"] = json!(pushed.name);
            body["Labels"][IMAGE_LABEL] = json!(pushed.name);
            body["Labels"][PUSHED_FROM_LABEL] = json!(image);
        }
    }
}
