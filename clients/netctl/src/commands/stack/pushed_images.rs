//! `stack deploy --push` and `--build`: copies images from this host's Docker to the nodes, without a
//! registry.
//!
//! A pushed image gets a new name in the cluster. That name replaces the local one in the services, and in
//! their hooks (the steps of `pre_start`).

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use clap::Args;
use model::{ApiError, Code, api::ImagePush, pushed_image};
use netd_compose::{Conversion, IMAGE_LABEL};
use serde_json::json;

use super::{
    compose::{self, ComposeArgs, Loaded},
    plan::image_of,
    selection::Selected,
};
use crate::{CommandResult, context::Context, output::stderr, push};

#[derive(Debug, Args)]
pub(super) struct PushArgs {
    /// Copy each image that this host's Docker has to the nodes, without a registry.
    #[arg(long)]
    push: bool,
    /// Run `docker compose build`, and copy the built images to the nodes.
    #[arg(long)]
    pub(super) build: bool,
}

/// Spells an image as the converted files do: `shop` becomes `shop:latest`, and Docker Hub is left out.
fn normalized(image: &str) -> String {
    netd_compose::normalize_image(image).unwrap_or_else(|_| image.to_owned())
}

impl PushArgs {
    pub(super) fn are_given(&self) -> bool {
        self.push || self.build
    }

    pub(super) fn check_files(&self, files: &[PathBuf]) -> CommandResult {
        if self.build && files.iter().any(|file| file == Path::new("-")) {
            return Err(ApiError::new(
                Code::Invalid,
                "--build needs files, not standard input",
                "build first, and deploy with --push",
            ));
        }
        Ok(())
    }

    /// Runs `docker compose build` if `--build` is given. Either way, returns the images of the services with
    /// `build`.
    pub(super) fn build(
        &self,
        loaded: &Loaded,
        files: &[PathBuf],
        args: &ComposeArgs,
        selected: &Selected,
    ) -> Result<BTreeSet<String>, ApiError> {
        let mut images = loaded.project.built_images();
        images.retain(|key, _| selected.has_key(key));
        let built = BTreeSet::from_iter(images.into_values().map(normalized));
        if self.build && built.is_empty() {
            stderr("note: no service has `build`; --push copies images that this host has already\n");
        } else if self.build {
            let mut multi_platform = loaded.project.multi_platform_builds();
            multi_platform.retain(|key| selected.has_key(key));
            push::build::check_compose_loads(&multi_platform)?;
            compose::build(files, args, loaded.project.name(), &selected.keys)?;
        }
        Ok(built)
    }

    /// Pushes the images, and writes their names in the cluster into `wanted`.
    pub(super) async fn apply(
        &self,
        cx: &Context,
        built: BTreeSet<String>,
        wanted: &mut Conversion,
        selected: &Selected,
        dry_run: bool,
    ) -> CommandResult {
        if !self.are_given() {
            return Ok(());
        }

        wanted.hooks.retain(|name, _| selected.has_name(name));
        let bodies = wanted.requests.services.iter().filter(|body| selected.has_body(body));
        let mut used = BTreeSet::from_iter(bodies.map(image_of).map(normalized));
        used.extend(hook_images(wanted).map(|image| normalized(image)));
        if let Some(unused) = built.difference(&used).next() {
            // The names can differ because Compose reads `.env`, and `docker stack` does not.
            return Err(ApiError::new(
                Code::Invalid,
                format!("Compose builds {unused}, which no service of the stack runs"),
                "export the variables in its name, or add --spec compose",
            ));
        }

        // A name with the digest of a pushed image refers to the cluster's copy already.
        let mut pushed = BTreeMap::new();
        for local in used.into_iter().filter(|image| pushed_image::digest(image).is_none()) {
            if built.contains(&local) || (self.push && push::local_id(&local)?.is_some()) {
                pushed.insert(local.clone(), push::for_service(cx, &local, dry_run).await?);
            } else if self.push {
                stderr(&format!("note: this host has no image {local}, so the nodes pull it\n"));
            }
        }

        use_pushed_images(wanted, &pushed);
        Ok(())
    }
}

fn hook_images(wanted: &mut Conversion) -> impl Iterator<Item = &mut String> {
    wanted.hooks.values_mut().flatten().filter_map(|hook| hook.image_mut())
}

/// Replaces the local names, which are the keys of `pushed`, in all hooks and services.
fn use_pushed_images(wanted: &mut Conversion, pushed: &BTreeMap<String, ImagePush>) {
    for name in hook_images(wanted) {
        if let Some(image) = pushed.get(&normalized(name)) {
            name.clone_from(&image.name);
        }
    }

    for body in &mut wanted.requests.services {
        if let Some(image) = pushed.get(&normalized(image_of(body))) {
            // A pushed image has a single platform, so only nodes of that platform can run it.
            let (os, architecture) = image.platform.split_once('/').unwrap_or_default();
            body["TaskTemplate"]["Placement"]["Platforms"] = json!([{"OS": os, "Architecture": architecture}]);
            body["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image.name);
            body["Labels"][IMAGE_LABEL] = json!(image.name);
        }
    }
}
