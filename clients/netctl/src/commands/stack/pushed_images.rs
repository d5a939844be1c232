//! `--push` and `--build` of a deployment.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use clap::Args;
use model::{ApiError, Code, pushed_image};
use netd_compose::{Conversion, IMAGE_LABEL};
use serde_json::json;

use super::{
    compose::{self, ComposeArgs, Loaded},
    plan::image_in,
};
use crate::{Run, context::Context, output::stderr, push};

#[derive(Debug, Args)]
pub(super) struct PushArgs {
    /// Copy each image that this host's Docker has to the nodes, without a registry.
    #[arg(long)]
    push: bool,
    /// Run `docker compose build`, and copy the built images to the nodes.
    #[arg(long)]
    pub(super) build: bool,
}

/// The conversion writes `shop` as `shop:latest`, and leaves out Docker Hub.
fn normalized(image: &str) -> String {
    netd_compose::normalize_image(image).unwrap_or_else(|_| image.to_owned())
}

impl PushArgs {
    pub(super) fn are_given(&self) -> bool {
        self.push || self.build
    }

    pub(super) fn check_files(&self, files: &[PathBuf]) -> Run {
        if self.build && files.iter().any(|file| file == Path::new("-")) {
            return Err(ApiError::new(
                Code::Invalid,
                "--build needs files, not standard input",
                "build first, and deploy with --push",
            ));
        }
        Ok(())
    }

    /// Returns the images of the services with `build`.
    pub(super) fn build(
        &self,
        loaded: &Loaded,
        files: &[PathBuf],
        args: &ComposeArgs,
    ) -> Result<BTreeSet<String>, ApiError> {
        let built = BTreeSet::from_iter(loaded.project.built_images().into_values().map(normalized));
        if self.build && built.is_empty() {
            stderr("note: no service has `build`; --push copies images that this host has already\n");
        } else if self.build {
            compose::build(files, args, loaded.project.name())?;
        }
        Ok(built)
    }

    /// Pushes the images, and writes their names in the cluster into `wanted`.
    pub(super) async fn apply(
        &self,
        cx: &Context,
        built: BTreeSet<String>,
        wanted: &mut Conversion,
        dry_run: bool,
    ) -> Run {
        if !self.are_given() {
            return Ok(());
        }
        let mut of_hooks = Vec::from_iter(wanted.hooks.values_mut().flatten().filter_map(|hook| hook.image_mut()));
        let of_services = wanted.requests.services.iter().map(image_in);
        let named = BTreeSet::from_iter(
            of_services
                .chain(of_hooks.iter().map(|image| image.as_str()))
                .map(normalized),
        );
        if let Some(other) = built.difference(&named).next() {
            // Compose reads `.env`, and `docker stack` does not.
            return Err(ApiError::new(
                Code::Invalid,
                format!("Compose builds {other}, which no service of the stack runs"),
                "export the variables in its name, or add --spec compose",
            ));
        }
        let mut pushed = BTreeMap::new();
        for local in named.into_iter().filter(|image| pushed_image::digest(image).is_none()) {
            if built.contains(&local) || (self.push && push::local_id(&local)?.is_some()) {
                pushed.insert(local.clone(), push::for_service(cx, &local, dry_run).await?);
            } else if self.push {
                stderr(&format!("note: this host has no image {local}, so the nodes pull it\n"));
            }
        }
        for name in &mut of_hooks {
            if let Some(image) = pushed.get(&normalized(name)) {
                image.name.clone_into(name);
            }
        }
        for body in &mut wanted.requests.services {
            if let Some(image) = pushed.get(&normalized(image_in(body))) {
                let (os, architecture) = image.platform.split_once('/').unwrap_or_default();
                body["TaskTemplate"]["Placement"]["Platforms"] = json!([{"OS": os, "Architecture": architecture}]);
                body["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image.name);
                body["Labels"][IMAGE_LABEL] = json!(image.name);
            }
        }
        Ok(())
    }
}
