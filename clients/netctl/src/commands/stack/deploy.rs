//! `netctl stack deploy`

use clap::{Arg, ArgAction, Args, ValueEnum};
use futures_util::{TryStreamExt, stream::FuturesUnordered};
use model::{ApiError, Code, api::ServiceInfo};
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
    inventory::{Inventory, stack_of},
    older_release,
    plan::{Plan, PlannedService, Planner, image_in, name_in, restart},
    pre_start::PreStart,
    pushed_images::PushArgs,
    remove::remove,
    report::{Report, about},
};
use crate::{
    Run,
    commands::{https, service::tasks_ended, volume::has_register},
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

/// Scripts for `docker stack` say `--detach=false`.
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

pub(super) async fn run(cx: &Context, args: &Deploy) -> Run {
    let (stack, mut wanted) = read(cx, args).await?;
    let (netd, cluster) = (&cx.client, &Inventory::read(&cx.client).await?);
    if !args.images.are_given() && args.resolve_image != Resolve::Never {
        built_images::check_replacements(cluster, &wanted).await?;
    }
    let mut notes = std::mem::take(&mut wanted.notes);
    if args.spec == Some(Spec::Compose) {
        if !has_register(cx).await? {
            notes.extend(older_release::fit_format(&mut wanted.requests.services)?);
        }
        let pull = match (args.dry_run, args.with_registry_auth) {
            (true, _) => Pull::Never,
            (false, false) => Pull::Anonymously,
            (false, true) => Pull::WithLogin,
        };
        notes.extend(data::add_image_volumes(netd, cluster, pull, &mut wanted.requests.services).await?);
        file_versions::choose(netd, cluster, &mut wanted.requests).await?;
        compose_names::add(&stack, cluster, &mut wanted);
    }
    notes.extend(data::protect(netd, &stack, cluster, &args.data, args.prune, &mut wanted).await?);
    if args.spec == Some(Spec::Compose) {
        notes.extend(older_release::spare_tasks(netd, cluster, &mut wanted).await?);
    }
    notes.iter().for_each(|note| stderr(&format!("note: {note}\n")));
    let planner = Planner::new(netd, &stack, &wanted, cluster);
    let mut plan = planner.plan(args.prune).await?;
    if args.spec == Some(Spec::Compose) {
        plan.find_ended(cx).await?;
    }
    plan.deployment = data::describe_deployment(&stack, cluster, &plan, &args.data).into();
    let mut data_notes = data::check_kept_volumes(netd, &stack, cluster, &plan).await?;
    data_notes.extend(data::note_renames(&plan, &plan.deployment));
    for note in data_notes {
        stderr(&format!("note: {note}\n"));
        notes.push(note);
    }
    match args.dry_run {
        true => dry_run::show(cx, &planner, &plan, &notes).await,
        false => deploy(cx, args, &stack, cluster, &plan).await,
    }
}

/// Returns the stack's name too. Needs netd only to push images.
async fn read(cx: &Context, args: &Deploy) -> Result<(String, Conversion), ApiError> {
    let (stack, files) = (args.stack.as_deref(), &args.files.compose_file);
    args.images.check_files(files)?;
    if args.spec == Some(Spec::Compose) {
        let mut loaded = Loaded::load(files, &args.compose, stack)?;
        if args.images.are_given() {
            loaded.project.name_built_images();
        } else {
            built_images::check(&loaded, args.resolve_image != Resolve::Never).await?;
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

async fn deploy(cx: &Context, args: &Deploy, stack: &str, cluster: &Inventory, plan: &Plan<'_>) -> Run {
    let mut report = Report::new(cx, stack);
    let services = match apply(cx, args, plan, &mut report).await {
        Ok(services) => services,
        Err(mut error) => {
            let existed = cluster
                .services
                .iter()
                .any(|info| stack_of(&info.service.spec.labels) == Some(stack));
            // The logs of a failed dependency would go with it.
            if existed || error.code == Code::NotConverged || undo(cx, &args.wait, &mut report).await.is_err() {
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
            .map_err(about("network", name))?;
        report.revision = report.revision.max(changed.revision);
        report.add("network", name.to_string(), "updated", &[]);
    }
    crate::commands::datapath::warn(cx, &Vec::from_iter(services.iter().map(|info| info.name.clone()))).await;
    if args.wait.detach {
        return report.print(
            cx,
            &format!("deployed; not waiting for its tasks (revision {})", report.revision),
        );
    }
    let (healthy, wanted) = settle(cx, args, plan, &services, report.revision).await?;
    https::labels_served(cx, &args.wait, services.iter().map(|info| &info.service.spec)).await?;
    report.print(cx, &format!("deployed ({healthy}/{wanted} healthy)"))
}

/// Returns the stack's services as netd has stored them.
async fn apply(
    cx: &Context,
    args: &Deploy,
    plan: &Plan<'_>,
    report: &mut Report,
) -> Result<Vec<ServiceInfo>, ApiError> {
    let netd = &cx.client;
    let requests: Vec<_> = plan
        .services
        .iter()
        .map(|planned| request(args, plan, planned))
        .collect::<Result<_, _>>()?;
    for info in &plan.earlier_jobs {
        pre_start(cx, args).remove_earlier(info).await?;
        report.add("job", info.name.to_string(), "removed", &[]);
    }
    for (name, body) in &plan.networks {
        let created = network::create(netd, body).await.map_err(about("network", name))?;
        report.add("network", name.to_string(), "created", &created.warnings);
    }
    for &(kind, body) in &plan.files {
        let outcome = file::apply(netd, kind, body)
            .await
            .map_err(about(kind.noun(), name_in(body)))?;
        if outcome.created {
            report.add_outcome(kind.noun(), "created", outcome);
        }
    }
    for info in &plan.pruned {
        report.add_outcome("service", "removed", service::remove(netd, info).await?);
        data::note_adopted(info);
    }
    // A service that was renamed must not meet its former self on its data.
    for info in plan.pruned.iter().filter(|info| plan.mounts_data_of(info)) {
        tasks_ended(cx, &info.name, &args.wait, &mut Progress::new(cx.out)).await?;
    }
    apply_services(cx, args, plan, requests, report).await
}

fn pre_start<'a>(cx: &'a Context, args: &'a Deploy) -> PreStart<'a> {
    PreStart {
        cx,
        wait: &args.wait,
        resolve_images: args.resolve_image != Resolve::Never,
        with_registry_auth: args.with_registry_auth,
    }
}

/// All services wait at once, since one may become healthy only through another. They are written one at a time.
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
                    restart(&mut body);
                }
                planned.ended.revive(cx, wait, &planned.name).await?;
                pre_start.run(planned, &mut body, &options).await?;
                let mut report = report.lock().await;
                let now = apply_service(cx, planned, &body, &options, warnings, &mut report).await?;
                // Nobody else sets it.
                let _ = step.deployed.set(now.clone());
                Ok::<_, ApiError>(now)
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
    PlannedService {
        name, stored, ended, ..
    }: &PlannedService<'_>,
    body: &Value,
    options: &service::Options,
    warnings: Vec<String>,
    report: &mut Report,
) -> Result<ServiceInfo, ApiError> {
    let mut outcome = service::apply(&cx.client, body, options)
        .await
        .map_err(about("service", name))?;
    let now: ServiceInfo = cx.client.get(&format!("/v1/services/{name}")).await?;
    if options.resolve_image {
        local_image::note_difference(&now.service.spec).await;
    }
    let action = match stored {
        _ if outcome.created => "created",
        Some(before) if before.service.spec != now.service.spec => "updated",
        _ if *ended != Ended::None => "partly restarted",
        _ => "unchanged",
    };
    outcome.warnings.extend(warnings);
    report.add_outcome("service", action, outcome);
    Ok(now)
}

fn request(args: &Deploy, plan: &Plan<'_>, planned: &PlannedService) -> Result<(Value, service::Options), ApiError> {
    let body = planned.next_body(args.resolve_image != Resolve::Always);
    let mut options = service::Options {
        resolve_image: match args.resolve_image {
            Resolve::Always => true,
            Resolve::Changed => !planned.has_same_image(),
            Resolve::Never => false,
        },
        deployment: Some(plan.deployment.clone()),
        ..Default::default()
    };
    if args.with_registry_auth {
        options.registry_auth = docker_credentials::registry_auth(image_in(planned.body))?;
    }
    Ok((body, options))
}

/// Removes the objects that this command has created. netd refuses an image or a bind source only at its turn.
async fn undo(cx: &Context, wait: &WaitArgs, report: &mut Report) -> Run {
    let mut objects = Inventory::read(&cx.client).await?;
    objects
        .services
        .retain(|info| report.created("service", info.name.as_str()));
    objects
        .networks
        .retain(|info| report.created("network", info.name.as_str()));
    objects
        .files
        .retain(|(kind, file)| report.created(kind.noun(), &file.name));
    remove(cx, &objects, wait, report).await
}

/// Returns the numbers of healthy and of wanted tasks.
async fn settle(
    cx: &Context,
    Deploy { wait: args, spec, .. }: &Deploy,
    plan: &Plan<'_>,
    services: &[ServiceInfo],
    revision: u64,
) -> Result<(usize, usize), ApiError> {
    let progress = &mut Progress::new(cx.out);
    wait::everywhere(cx, args, revision, progress).await?;
    let (mut healthy, mut wanted) = (0, 0);
    for info in services {
        let args = &match spec {
            Some(Spec::Compose) => depends_on::with_time_for_health(args, &info.service.spec),
            _ => args.clone(),
        };
        let steady = async {
            depends_on::rolled_out(cx, args, info, progress).await?;
            wait::service_steady(cx, args, &info.name, progress).await
        };
        match steady.await {
            Ok(tasks) => (healthy, wanted) = (healthy + tasks.ready, wanted + tasks.wanted),
            Err(e) if plan.is_optional(&info.name) => {
                stderr(&format!("warning: {}\n", e.message));
                wanted += info.service.spec.replicas as usize;
            }
            Err(e) => return Err(e),
        }
    }
    for info in &plan.pruned {
        tasks_ended(cx, &info.name, args, progress).await?;
    }
    Ok((healthy, wanted))
}
