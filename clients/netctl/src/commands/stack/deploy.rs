//! `netctl stack deploy`: converts a stack file or a Compose project, submits it to the leader, and watches.

use super::{
    compose_names, deploy_args::Deploy, dry_run, effective, inventory::Inventory, report::Report, request, sources,
    watch,
};
use crate::{CommandResult, commands::collisions, context::Context, output::stderr};

/// How often the files are converted again, because the services have changed meanwhile or the leader has.
const MAX_ATTEMPTS: usize = 20;

pub(super) async fn run(cx: &Context, args: &Deploy) -> CommandResult {
    let (stack, mut wanted, selected) = sources::convert_files_and_push_images(cx, args).await?;
    stderr(&String::from_iter(
        wanted.notes.iter().map(|note| format!("note: {note}\n")),
    ));
    let path = watch::path_of(&stack);
    let query = watch::query(&args.wait, args.dry_run);
    let mut report = Report::new(cx, &stack);

    let mut attempt = 1;
    loop {
        let cluster = Inventory::read(&cx.client).await?;
        compose_names::add_to_services(&stack, &cluster, &mut wanted);
        let (mut request, warnings) = request::build(cx, args, &cluster, &wanted, &selected).await?;
        if attempt == 1 {
            warnings.into_iter().for_each(|warning| report.warn(warning));
            for (_, service) in request.services.iter().filter(|(name, _)| request.selects(name)) {
                collisions::warn_of_fixed_addresses(cx, &service.spec).await;
            }
        }

        let parts = request::split(&mut request)?;
        let outcome = async {
            let send = async |netd: &_| request::send(cx, netd, &path, &query, &request, &parts).await;
            let view = watch::submit(cx, &stack, &args.wait, args.dry_run, send).await?;
            if args.dry_run {
                Ok(view)
            } else {
                watch::follow(cx, &stack, view, args.wait.timeout).await
            }
        };
        match outcome.await {
            Err(error) if watch::calls_for_new_submission(&error) && attempt < MAX_ATTEMPTS => attempt += 1,
            Err(error) => return Err(error),
            Ok(view) if args.dry_run => return dry_run::print(cx, &stack, &view, &wanted.notes),
            Ok(view) => return effective::wait_and_report(cx, &args.wait, &cluster, &view, report).await,
        }
    }
}
