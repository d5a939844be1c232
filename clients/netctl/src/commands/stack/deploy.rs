//! `netctl stack deploy`: creates or updates the objects that a stack file or a Compose project describes.
//!
//! The files are converted to *bodies*, requests in Swarm's JSON. Those are adjusted to the cluster and its
//! data, and checked as a whole, which gives a [`Plan`]. Only then are networks, secrets, configs and
//! services written.

use clap::{Arg, ArgAction, Args, ValueEnum};
use futures_util::{TryStreamExt, stream::FuturesUnordered};
use model::{ApiError, Code, Release, api::ServiceInfo};
use netd_compose::Conversion;
use netd_swarm::{file, network, service};
use serde_json::Value;
use tokio::sync::{Mutex, RwLock};

use super::{
    built_images,
    compose::{ComposeArgs, Loaded},
    compose_names,
    data::{self, DataArgs, Pull},
    depends_on::{self, Step},
    dry_run,
    ended::Ended,
    file_versions,
    files::Files,
    guards,
    inventory::{Inventory, stack_of},
    older_release,
    plan::{Digest, Plan, PlannedService, Planner, force_restart, image_of, name_of},
    pre_start::PreStart,
    public_names,
    pushed_images::PushArgs,
    remove::remove_objects,
    report::{Action, Report, with_object_name},
    route_moves, ways_out,
};
use crate::{
    CommandResult,
    commands::{
        https,
        service::wait_for_tasks_to_end,
        volume::{has_format, has_register},
    },
    context::{Context, WaitArgs},
    docker_credentials, local_image,
    output::stderr,
    progress::Progress,
    wait,
};

#[derive(Debug, Args)]
#[command(mut_arg("detach", with_optional_value))]
pub(crate) struct Deploy {
    /// Stack name; it prefixes the names of the stack's objects. Default with --spec compose: the project's name.
    #[arg(required_unless_present = "spec", required_if_eq("spec", "stack"))]
    stack: Option<String>,
    #[command(flatten)]
    files: Files,
    /// Read the files as `docker stack` does (default), or as `docker compose` does.
    #[arg(long, value_enum, ignore_case = true, value_name = "FORMAT")]
    spec: Option<Spec>,
    #[command(flatten)]
    compose: ComposeArgs,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    images: PushArgs,
    /// Show what would change and each key without effect, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Remove the stack's services that the files no longer name.
    #[arg(long)]
    prune: bool,
    /// Give the nodes the credentials of `docker login` for each image's registry.
    #[arg(long)]
    with_registry_auth: bool,
    /// When to check an image and pin its tag to a digest.
    #[arg(long, value_enum, default_value = "always", value_name = "WHEN")]
    resolve_image: Resolve,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Spec {
    Stack,
    Compose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Resolve {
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

pub(super) async fn run(cx: &Context, args: &Deploy) -> CommandResult {
    let (stack, mut wanted) = convert_files_and_push_images(cx, args).await?;
    let netd = &cx.client;
    let cluster = &Inventory::read(netd).await?;
    if !args.images.are_given() && args.resolve_image != Resolve::Never {
        built_images::check_replacements(cluster, &wanted).await?;
    }

    let mut notes = std::mem::take(&mut wanted.notes);
    if args.spec == Some(Spec::Compose) {
        notes.extend(adapt_compose_project(cx, args, &stack, cluster, &mut wanted).await?);
    }

    notes.extend(data::protect(netd, &stack, cluster, &args.data, args.prune, &mut wanted).await?);
    if args.spec == Some(Spec::Compose) {
        // This compares the final bodies with the deployed services, so it follows all other adjustments.
        notes.extend(older_release::keep_tasks_of_0_3(netd, cluster, &mut wanted).await?);
    }
    for note in &notes {
        stderr(&format!("note: {note}\n"));
    }

    let planner = Planner::new(netd, &stack, &wanted, cluster);
    let mut plan = planner.plan(args.prune).await?;
    super::remove::check_no_job_moves_an_address(cx, plan.pruned.iter().copied(), "--prune cannot remove it").await?;
    if args.spec == Some(Spec::Compose) {
        plan.find_ended(cx).await?;
    }

    let has_routes = plan
        .services
        .iter()
        .any(|planned| model::https::has_routes(planned.spec()));
    if has_routes && has_format(cx, Release(0, 5)).await? {
        route_moves::arrange(&mut plan);
    }

    plan.deployment = data::describe_deployment(&stack, cluster, &plan, &args.data).into();
    let mut plan_notes = data::check_kept_volumes(netd, &stack, cluster, &plan).await?;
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
        dry_run::print_changes(cx, &planner, &plan, &notes).await
    } else {
        deploy(cx, args, &stack, cluster, &plan).await
    }
}

/// Adds what Compose provides implicitly, as far as the cluster supports it. May pull images. Returns notes.
async fn adapt_compose_project(
    cx: &Context,
    args: &Deploy,
    stack: &str,
    cluster: &Inventory,
    wanted: &mut Conversion,
) -> Result<Vec<String>, ApiError> {
    let netd = &cx.client;
    let mut notes = Vec::new();
    // The register of volumes came with 0.4. A cluster without it can store only the settings of 0.3.
    if !has_register(cx).await? {
        notes.extend(older_release::downgrade_to_format_0_3(&mut wanted.requests.services)?);
    }

    let pull = if args.dry_run {
        Pull::Never
    } else if args.with_registry_auth {
        Pull::WithLogin
    } else {
        Pull::Anonymously
    };
    notes.extend(data::add_image_volumes(netd, cluster, pull, &mut wanted.requests.services).await?);
    file_versions::assign_versions(netd, cluster, &mut wanted.requests).await?;
    compose_names::add_to_services(stack, cluster, wanted);
    Ok(notes)
}

/// Converts the files, and builds and pushes images if asked to. Returns the stack's name too.
///
/// It needs netd only to push images.
async fn convert_files_and_push_images(cx: &Context, args: &Deploy) -> Result<(String, Conversion), ApiError> {
    let stack = args.stack.as_deref();
    let files = &args.files.compose_file;
    args.images.check_files(files)?;

    if args.spec == Some(Spec::Compose) {
        let mut loaded = Loaded::load(files, &args.compose, stack)?;
        if args.images.are_given() {
            loaded.project.name_built_images();
        } else {
            built_images::check_pullable(&loaded, args.resolve_image != Resolve::Never).await?;
        }
        let stack = stack.unwrap_or(loaded.project.name());
        let mut wanted = loaded.convert(stack)?;
        let built = args.images.build(&loaded, files, &args.compose)?;
        args.images.apply(cx, built, &mut wanted, args.dry_run).await?;
        return Ok((stack.to_owned(), wanted));
    }

    if args.compose.are_given() || !args.data.data_on.is_empty() {
        let message = "a stack file takes none of --profile, --env-file and --data-on";
        return Err(ApiError::new(Code::Invalid, message, "--spec compose"));
    }

    // clap requires the name unless `--spec compose` is given.
    let stack = stack.unwrap_or_default();
    let mut wanted = args.files.convert(stack, args.images.build)?;
    let mut built = Default::default();
    if args.images.build {
        built = args
            .images
            .build(&Loaded::load(files, &args.compose, Some(stack))?, files, &args.compose)?;
    }
    args.images.apply(cx, built, &mut wanted, args.dry_run).await?;
    Ok((stack.to_owned(), wanted))
}

/// Applies the plan, waits for its tasks, and prints the report.
async fn deploy(cx: &Context, args: &Deploy, stack: &str, cluster: &Inventory, plan: &Plan<'_>) -> CommandResult {
    let mut report = Report::new(cx, stack);
    let services = match apply_plan(cx, args, plan, &mut report).await {
        Ok(services) => services,
        Err(mut error) => {
            let existed = cluster
                .services
                .iter()
                .any(|info| stack_of(&info.service.spec.labels) == Some(stack));
            // Undo only a first deployment, and not after a failed dependency, whose logs would be removed with it.
            let should_undo = !existed && error.code != Code::NotConverged;
            let is_undone = should_undo && remove_created(cx, &args.wait, &mut report).await.is_ok();
            if !is_undone {
                error
                    .hint
                    .push_str("\nthe changes listed above stay; deploy again to make the others");
            }
            return Err(error);
        }
    };

    for (name, modes) in &plan.modes {
        let changed: model::api::ChangeAnswer = cx
            .client
            .post(&format!("/v1/networks/{name}/policy"), modes)
            .await
            .map_err(with_object_name("network", name))?;
        report.revision = report.revision.max(changed.revision);
        report.add("network", name.to_string(), Action::Updated, &[]);
    }
    crate::commands::datapath::warn_of_bypassed_rules(
        cx,
        &Vec::from_iter(services.iter().map(|info| info.name.clone())),
    )
    .await;

    if args.wait.detach {
        return report.print(
            cx,
            &format!("deployed; not waiting for its tasks (revision {})", report.revision),
        );
    }

    let (healthy, wanted) = wait_for_services(cx, args, plan, &services, report.revision).await?;
    https::wait_for_labelled_names(cx, &args.wait, services.iter().map(|info| &info.service.spec)).await?;
    report.print(cx, &format!("deployed ({healthy}/{wanted} healthy)"))
}

/// Makes the plan's changes, except its policy modes. Returns the stack's services as netd has stored them.
async fn apply_plan(
    cx: &Context,
    args: &Deploy,
    plan: &Plan<'_>,
    report: &mut Report,
) -> Result<Vec<ServiceInfo>, ApiError> {
    let netd = &cx.client;
    let requests: Vec<_> = plan
        .services
        .iter()
        .map(|planned| build_request(args, plan, planned))
        .collect::<Result<_, _>>()?;

    for info in &plan.earlier_jobs {
        pre_start(cx, args).remove_earlier(info).await?;
        report.add("job", info.name.to_string(), Action::Removed, &[]);
    }

    for (name, body) in &plan.networks {
        let created = network::create(netd, body)
            .await
            .map_err(with_object_name("network", name))?;
        report.add("network", name.to_string(), Action::Created, &created.warnings);
    }
    for &(kind, body) in &plan.files {
        let outcome = file::apply(netd, kind, body)
            .await
            .map_err(with_object_name(kind.noun(), name_of(body)))?;
        if outcome.created {
            report.add_outcome(kind.noun(), Action::Created, outcome);
        }
    }

    let is_still_needed =
        |info: &&ServiceInfo| route_moves::is_holder(plan, &info.name) || ways_out::is_needed_until_last(plan, info);
    let pruned = ways_out::users_first(plan.pruned.iter().copied());
    let (pruned_last, pruned_first): (Vec<_>, Vec<_>) = pruned.into_iter().partition(is_still_needed);
    for info in pruned_first {
        report.add_outcome("service", Action::Removed, service::remove(netd, info).await?);
        data::note_adopted(info);
    }
    // A renamed service must not start while the tasks of its old name still write to its data.
    for info in plan.pruned.iter().filter(|info| plan.mounts_data_of(info)) {
        wait_for_tasks_to_end(cx, &info.name, &args.wait, &mut Progress::new(cx.out)).await?;
    }
    let services = apply_services(cx, args, plan, requests, report).await?;

    for info in pruned_last {
        if route_moves::is_holder(plan, &info.name) {
            route_moves::wait_for_takers(cx, &args.wait, plan, &info.name, &services).await?;
            route_moves::release_routes(cx, &args.wait, info).await?;
        }
        report.add_outcome("service", Action::Removed, service::remove(netd, info).await?);
        data::note_adopted(info);
    }
    Ok(services)
}

fn pre_start<'a>(cx: &'a Context, args: &'a Deploy) -> PreStart<'a> {
    PreStart {
        cx,
        wait: &args.wait,
        resolve_images: args.resolve_image != Resolve::Never,
        with_registry_auth: args.with_registry_auth,
    }
}

/// Writes each service once its dependencies allow.
///
/// All services wait concurrently, since one may become healthy only through another. The lock on the
/// report makes them write one at a time.
async fn apply_services(
    cx: &Context,
    args: &Deploy,
    plan: &Plan<'_>,
    requests: Vec<(Value, service::Options)>,
    report: &mut Report,
) -> Result<Vec<ServiceInfo>, ApiError> {
    let steps = &Vec::from_iter(plan.services.iter().map(Step::new));
    let wait = &args.wait;
    let pre_start = &pre_start(cx, args);
    let report = &Mutex::new(report);
    // Each service holds this for reading while it changes. Locking it for writing waits for all such changes.
    let changes = &RwLock::new(());

    let turns = steps
        .iter()
        .zip(requests)
        .map(|(step, (mut body, options))| async move {
            let planned = step.planned;
            let turn = async {
                let warnings = step.wait_for_turn(cx, wait, steps).await?;

                let _changing = changes.read().await;
                let replaced = steps.iter().filter(|other| other.has_new_tasks());
                if planned.restarts_with(&Vec::from_iter(replaced.map(|other| &other.planned.name))) {
                    force_restart(&mut body);
                }
                planned.ended.revive(cx, wait, &planned.name).await?;
                pre_start.run(planned, &mut body, &options).await?;

                let mut report = report.lock().await;
                let stored_now = apply_service(cx, planned, &body, &options, warnings, &mut report).await?;
                // This cannot fail, since nobody else sets it.
                let _ = step.deployed.set(stored_now.clone());
                Ok::<_, ApiError>(stored_now)
            };

            let result = turn.await;
            if result.is_err() {
                // A failure cancels the other turns. None may be left in mid-change, such as scaled down.
                drop(changes.write().await);
            }
            result
        });
    FuturesUnordered::from_iter(turns).try_collect().await
}

async fn apply_service(
    cx: &Context,
    planned: &PlannedService<'_>,
    body: &Value,
    options: &service::Options,
    warnings: Vec<String>,
    report: &mut Report,
) -> Result<ServiceInfo, ApiError> {
    let PlannedService {
        name, stored, ended, ..
    } = planned;
    let mut outcome = service::apply(&cx.client, body, options)
        .await
        .map_err(with_object_name("service", name))?;
    let stored_now: ServiceInfo = cx.client.get(&format!("/v1/services/{name}")).await?;
    if options.resolve_image {
        local_image::note_difference(&stored_now.service.spec).await;
    }

    let action = match stored {
        _ if outcome.created => Action::Created,
        Some(before) if before.service.spec != stored_now.service.spec => Action::Updated,
        _ if *ended != Ended::None => Action::PartlyRestarted,
        _ => Action::Unchanged,
    };
    outcome.warnings.extend(warnings);
    report.add_outcome("service", action, outcome);
    Ok(stored_now)
}

fn build_request(
    args: &Deploy,
    plan: &Plan<'_>,
    planned: &PlannedService,
) -> Result<(Value, service::Options), ApiError> {
    let body = planned.next_body(match args.resolve_image {
        Resolve::Always => Digest::Discard,
        Resolve::Changed | Resolve::Never => Digest::Keep,
    });
    let mut options = service::Options {
        resolve_image: match args.resolve_image {
            Resolve::Always => true,
            Resolve::Changed => !planned.has_same_image(),
            Resolve::Never => false,
        },
        deployment: Some(plan.deployment.clone()),
        take_routes: !planned.takes_routes_from.is_empty(),
        ..Default::default()
    };
    if args.with_registry_auth {
        options.registry_auth = docker_credentials::registry_auth(image_of(planned.body))?;
    }
    Ok((body, options))
}

/// Removes the objects that this command has created.
///
/// The plan cannot foresee every failure: netd refuses an image or a bind source only when the service is
/// written.
async fn remove_created(cx: &Context, wait: &WaitArgs, report: &mut Report) -> CommandResult {
    let mut objects = Inventory::read(&cx.client).await?;
    objects
        .services
        .retain(|info| report.has_created("service", info.name.as_str()));
    objects
        .networks
        .retain(|info| report.has_created("network", info.name.as_str()));
    objects
        .files
        .retain(|(kind, file)| report.has_created(kind.noun(), &file.name));
    remove_objects(cx, &objects, wait, report).await
}

/// Waits until all services are stable and the pruned ones are gone. Returns the numbers of healthy and
/// wanted tasks.
async fn wait_for_services(
    cx: &Context,
    Deploy { wait: args, spec, .. }: &Deploy,
    plan: &Plan<'_>,
    services: &[ServiceInfo],
    revision: u64,
) -> Result<(usize, usize), ApiError> {
    guards::wait_until_enforced(cx, args, plan, services, revision).await?;

    let progress = &mut Progress::new(cx.out);
    let mut healthy = 0;
    let mut wanted = 0;
    for info in services {
        let args = &match spec {
            Some(Spec::Compose) => depends_on::with_time_for_health(args, &info.service.spec),
            _ => args.clone(),
        };
        let steady = async {
            depends_on::wait_for_rollout(cx, args, info, progress).await?;
            wait::service_steady(cx, args, &info.name, progress).await
        };
        match steady.await {
            Ok(tasks) => {
                healthy += tasks.ready;
                wanted += tasks.wanted;
            }
            Err(e) if plan.is_optional(&info.name) => {
                stderr(&format!("warning: {}\n", e.message));
                wanted += info.service.spec.replicas as usize;
            }
            Err(e) => return Err(e),
        }
    }

    for info in &plan.pruned {
        wait_for_tasks_to_end(cx, &info.name, args, progress).await?;
    }
    Ok((healthy, wanted))
}
