//! Turns the files of `netctl stack deploy` into requests in Swarm's JSON, and builds and pushes their images.

use std::collections::BTreeSet;

use model::{ApiError, Code};
use netd_compose::Conversion;

use super::{
    built_images,
    compose::Loaded,
    deploy_args::{Deploy, Resolve, Spec},
    pushed_images,
    selection::Selected,
    watch,
};
use crate::context::Context;

/// Converts the files, and builds and pushes images if asked to. Also returns the stack's name, and the services to deploy.
pub(super) async fn convert_files_and_push_images(
    cx: &Context,
    args: &Deploy,
) -> Result<(String, Conversion, Selected), ApiError> {
    args.images.check_files(&args.files.compose_file)?;
    let (stack, mut wanted, loaded) = convert_files(args)?;
    let selected = args.selection.resolve(&stack, &wanted)?;
    watch::require_deploying_leader(cx, &stack).await?;

    let mut built = BTreeSet::new();
    if let Some(loaded) = loaded.as_ref().filter(|_| args.images.build) {
        built = built_images::build(args, loaded, &mut wanted, &selected)?;
    }

    let new_images = pushed_images::push_or_keep(cx, args, &stack, &built, &mut wanted, &selected).await?;
    if let Some(loaded) = loaded.filter(|_| args.resolve_image != Resolve::Never) {
        built_images::check_pullable(&loaded, &new_images).await?;
    }
    Ok((stack, wanted, selected))
}

/// Returns the stack's name and its requests, and Compose's reading of the files if the deployment needs that.
fn convert_files(args: &Deploy) -> Result<(String, Conversion, Option<Loaded>), ApiError> {
    let stack = args.stack.as_deref();
    let load = || Loaded::load(&args.files.compose_file, &args.compose, stack);

    if args.spec == Some(Spec::Compose) {
        let mut loaded = load()?;
        loaded.project.name_built_images();
        let stack = stack.unwrap_or(loaded.project.name()).to_owned();
        let wanted = loaded.convert(&stack)?;
        return Ok((stack, wanted, Some(loaded)));
    }

    if args.compose.are_given() || !args.data_on.is_empty() {
        let message = "a stack file takes none of --profile, --env-file and --data-on";
        return Err(ApiError::new(Code::Invalid, message, "--spec compose"));
    }

    // clap requires the name unless `--spec compose` is given.
    let stack = stack.unwrap_or_default();
    let wanted = args.files.convert(stack, args.images.build)?;
    Ok((stack.to_owned(), wanted, args.images.build.then(load).transpose()?))
}
