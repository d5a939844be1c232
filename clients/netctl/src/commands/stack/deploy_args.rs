//! The arguments of `netctl stack deploy`.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, Args, ValueEnum};
use model::{ApiError, Code};

use super::{compose::ComposeArgs, files::Files, selection::Selection};
use crate::{CommandResult, context::WaitArgs};

#[derive(Debug, Args)]
#[command(mut_arg("detach", with_optional_value))]
pub(crate) struct Deploy {
    /// Stack name; it prefixes the names of the stack's objects. Default with --spec compose: the project's name.
    #[arg(required_unless_present = "spec", required_if_eq("spec", "stack"))]
    pub(super) stack: Option<String>,
    #[command(flatten)]
    pub(super) files: Files,
    /// Read the files as `docker stack` does (default), or as `docker compose` does.
    #[arg(long, value_enum, ignore_case = true, value_name = "FORMAT")]
    pub(super) spec: Option<Spec>,
    #[command(flatten)]
    pub(super) compose: ComposeArgs,
    /// With --spec compose: the host name of the node whose volumes and binds to use, where netd cannot tell;
    /// may be repeated.
    #[arg(long, value_name = "NODE")]
    pub(super) data_on: Vec<String>,
    /// Deploy although a container outside the stack writes to the same volume or path, and let services that run the
    /// same program on the same files start beside each other.
    #[arg(long)]
    pub(super) share_data: bool,
    #[command(flatten)]
    pub(super) images: PushArgs,
    #[command(flatten)]
    pub(super) selection: Selection,
    /// Show what would change and each key without effect, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Remove the stack's services that the files no longer name.
    #[arg(long)]
    pub(super) prune: bool,
    /// Give the nodes the credentials of `docker login` for each image's registry.
    #[arg(long)]
    pub(super) with_registry_auth: bool,
    /// When to check an image and pin its tag to a digest. With changed, that happens only if the file names another
    /// image than before.
    #[arg(long, value_enum, default_value = "always", value_name = "WHEN")]
    pub(super) resolve_image: Resolve,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Spec {
    Stack,
    Compose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Resolve {
    Always,
    Changed,
    Never,
}

/// Lets a boolean flag take a value, because scripts for `docker stack` say `--detach=false`.
pub(super) fn with_optional_value(flag: Arg) -> Arg {
    let flag = flag
        .action(ArgAction::Set)
        .num_args(0..=1)
        .require_equals(true)
        .required(false);
    flag.default_value("false")
        .default_missing_value("true")
        .value_name("BOOL")
}

#[derive(Debug, Args)]
pub(super) struct PushArgs {
    /// Copy each image that this host's Docker has to the nodes, unless its registry has it too.
    #[arg(long)]
    pub(super) push: bool,
    /// Run `docker compose build`, and copy the built images to the nodes.
    #[arg(long)]
    pub(super) build: bool,
}

impl PushArgs {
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
}
