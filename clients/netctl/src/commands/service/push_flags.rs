//! `--push` and `--build` of `service create` and `update`, which copy an image from this host into the
//! cluster.

use std::path::PathBuf;

use clap::Args;
use model::{ApiError, Code, Name, ServiceSpec, pushed_image, spec::image::without_digest};

use crate::{CommandResult, context::Context, push};

/// Holds `CLUSTER_NAME LOCAL_NAME` of the pushed image, so that the next `--push` needs no `--image`.
const SOURCE_ANNOTATION: &str = "netd.pushed-from";

#[derive(Debug, Args)]
#[command(next_help_heading = "Registry")]
pub(super) struct PushFlags {
    /// Copy the image from this host's Docker to the nodes, without a registry.
    #[arg(long)]
    push: bool,
    /// Run `docker build` in this folder first, and push the result; default: the current folder.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = ".", value_name = "DIR")]
    build: Option<PathBuf>,
}

impl PushFlags {
    /// Builds and pushes the image as the flags ask, and makes `spec` refer to the pushed image.
    pub(super) async fn apply(
        &self,
        cx: &Context,
        service: &Name,
        spec: &mut ServiceSpec,
        dry_run: bool,
    ) -> CommandResult {
        if !self.push && self.build.is_none() {
            return Ok(());
        }

        let local = match local_name(spec) {
            Some(local) => local,
            None if self.build.is_some() => service.to_string(),
            None => {
                return Err(ApiError::new(
                    Code::Invalid,
                    "--push needs the name of a local image",
                    "--image IMAGE",
                ));
            }
        };
        if let Some(directory) = &self.build {
            push::build::build_directory(directory, &local)?;
        }

        let image = push::for_service(cx, &local, dry_run).await?;
        spec.annotations
            .insert(SOURCE_ANNOTATION.into(), format!("{} {local}", image.name));
        spec.run_mut().image = Some(image.name);
        spec.platforms = [image.platform].into();
        Ok(())
    }
}

/// Returns the name that the spec's image has in this host's Docker, if that is known.
fn local_name(spec: &ServiceSpec) -> Option<String> {
    let image = spec.run().image.as_deref()?;
    if pushed_image::digest(image).is_none() {
        return Some(without_digest(image).to_owned());
    }
    Some(
        spec.annotations
            .get(SOURCE_ANNOTATION)?
            .strip_prefix(image)?
            .trim()
            .to_owned(),
    )
}
