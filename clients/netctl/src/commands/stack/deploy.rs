//! `netctl stack deploy`: creates or updates the objects that a stack file or a Compose project describes.
//!
//! The files are converted to *bodies*, requests in Swarm's JSON. Those are adjusted to the cluster and its
//! data, and ordered into a plan, which the leader previews as a whole. Only then does `apply` write networks, secrets,
//! configs and services.

use model::ApiError;
use netd_compose::Conversion;

use super::{
    apply, compose_names,
    data::{self, Pull},
    deploy_args::{Deploy, Spec},
    dry_run, file_versions, former_conversion, host_checks,
    inventory::Inventory,
    plan::Planner,
    preview, public_names, route_moves,
    selection::Selected,
    sources,
};
use crate::{CommandResult, commands::cluster_format, context::Context, output::stderr};

pub(super) async fn run(cx: &Context, args: &Deploy) -> CommandResult {
    let (stack, mut wanted, selected) = sources::convert_files_and_push_images(cx, args).await?;
    let netd = &cx.client;
    cluster_format::require_supported(netd).await?;
    let cluster = &Inventory::read(netd).await?;

    let versions = file_versions::assign_versions(netd, cluster, &mut wanted.requests).await?;
    let mut notes = std::mem::take(&mut wanted.notes);
    if args.spec == Some(Spec::Compose) {
        notes.extend(adapt_compose_project(cx, args, &stack, cluster, &selected, &mut wanted).await?);
    }

    let flags = data::ProtectFlags {
        args: &args.data,
        prune: args.prune,
        // `--detach` waits too, as it does for the writers that `--prune` removes.
        timeout: args.wait.timeout,
        is_dry_run: args.dry_run,
    };
    notes.extend(data::protect(netd, &stack, cluster, flags, &selected, &mut wanted).await?);
    if args.spec == Some(Spec::Compose) {
        // This compares the final bodies with the deployed services, so it follows all other adjustments.
        notes.extend(former_conversion::keep_tasks(netd, cluster, &mut wanted).await?);
    }
    for note in &notes {
        stderr(&format!("note: {note}\n"));
    }

    let whole_file = wanted.requests.services.clone();
    selected.narrow_requests(cluster, &mut wanted)?;
    let planner = Planner::new(netd, &stack, &wanted, cluster);
    let mut plan = planner.plan(args.prune).await?;
    super::remove::check_no_job_moves_an_address(cx, plan.pruned.iter().copied(), "--prune cannot remove it").await?;
    plan.find_waiting(cx).await?;
    if args.spec == Some(Spec::Compose) {
        plan.find_ended(cx).await?;
    }

    route_moves::arrange(&mut plan);
    plan.secret_versions = versions.secrets.clone().into();
    plan.deployment = if selected.is_whole_file() {
        data::describe_deployment(&stack, cluster, &plan, &args.data).into()
    } else {
        data::describe_partial_deployment(&stack, cluster, &plan, &args.data, &whole_file)?.into()
    };

    let mut plan_notes = selected.narrow_plan(&mut plan);
    let guarded = host_checks::preflight_services(cx, &plan).await?;
    planner.adopt_inherited_guards(&mut plan, guarded)?;
    let previewed = preview::check(&planner, &plan).await?;

    plan_notes.extend(data::check_kept_volumes(netd, &stack, cluster, &plan, &whole_file).await?);
    data::check_successors(netd, &plan).await?;
    data::wait_for_nodes_of_successors(&args.wait, args.dry_run, &planner, &plan).await?;

    plan_notes.extend(versions.note_other_users(cluster, &plan));
    plan_notes.extend(data::note_renames(&plan, &plan.deployment));
    let planned_specs = Vec::from_iter(plan.services.iter().map(|planned| planned.spec()));
    plan_notes.extend(public_names::note_lost_routes(&plan.pruned, &planned_specs));
    for note in plan_notes {
        stderr(&format!("note: {note}\n"));
        notes.push(note);
    }
    for planned in &plan.services {
        crate::commands::collisions::warn_of_fixed_addresses(cx, planned.spec()).await;
    }

    if args.dry_run {
        dry_run::print_changes(cx, &planner, &plan, previewed.as_ref(), &notes).await
    } else {
        apply::deploy(cx, args, &stack, cluster, &plan).await
    }
}

/// Adds what Compose provides implicitly. May pull images. Returns notes.
async fn adapt_compose_project(
    cx: &Context,
    args: &Deploy,
    stack: &str,
    cluster: &Inventory,
    selected: &Selected,
    wanted: &mut Conversion,
) -> Result<Vec<String>, ApiError> {
    let netd = &cx.client;
    let pull = if args.dry_run {
        Pull::Never
    } else if args.with_registry_auth {
        Pull::WithLogin
    } else {
        Pull::Anonymously
    };
    let notes = data::add_image_volumes(netd, cluster, pull, selected, &mut wanted.requests.services).await?;
    compose_names::add_to_services(stack, cluster, wanted);
    Ok(notes)
}
