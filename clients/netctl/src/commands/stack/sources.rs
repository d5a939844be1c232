//! Turns the files of `netctl stack deploy` into requests in Swarm's JSON, and builds and pushes their images.

use model::{ApiError, Code};
use netd_compose::Conversion;

use super::{
    built_images,
    compose::Loaded,
    deploy_args::{Deploy, Resolve, Spec},
    selection::Selected,
};
use crate::context::Context;

/// Converts the files, and builds and pushes images if asked to. Also returns the stack's name, and the services to deploy.
///
/// It needs netd only to push images.
pub(super) async fn convert_files_and_push_images(
    cx: &Context,
    args: &Deploy,
) -> Result<(String, Conversion, Selected), ApiError> {
    let stack = args.stack.as_deref();
    let files = &args.files.compose_file;
    args.images.check_files(files)?;

    if args.spec == Some(Spec::Compose) {
        let mut loaded = Loaded::load(files, &args.compose, stack)?;
        let stack = stack.unwrap_or(loaded.project.name()).to_owned();
        if !args.images.are_given() {
            let is_selected = |key: &str| args.selection.has_key(&stack, key);
            built_images::check_pullable(&loaded, is_selected, args.resolve_image != Resolve::Never).await?;
        }
        loaded.project.name_built_images();
        let mut wanted = loaded.convert(&stack)?;
        let selected = args.selection.resolve(&stack, &wanted)?;
        let built = args.images.build(&loaded, files, &args.compose, &selected)?;
        args.images
            .apply(cx, built, &mut wanted, &selected, args.dry_run)
            .await?;
        return Ok((stack, wanted, selected));
    }

    if args.compose.are_given() || !args.data.data_on.is_empty() {
        let message = "a stack file takes none of --profile, --env-file and --data-on";
        return Err(ApiError::new(Code::Invalid, message, "--spec compose"));
    }

    // clap requires the name unless `--spec compose` is given.
    let stack = stack.unwrap_or_default();
    let mut wanted = args.files.convert(stack, args.images.build)?;
    let selected = args.selection.resolve(stack, &wanted)?;
    let mut built = Default::default();
    if args.images.build {
        built = args.images.build(
            &Loaded::load(files, &args.compose, Some(stack))?,
            files,
            &args.compose,
            &selected,
        )?;
    }
    args.images
        .apply(cx, built, &mut wanted, &selected, args.dry_run)
        .await?;
    Ok((stack.to_owned(), wanted, selected))
}
