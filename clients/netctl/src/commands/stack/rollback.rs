//! `netctl stack rollback`: undoes the last deployment of a stack. The package `netd-deployments` makes the plan.

use clap::Args;
use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{ChangeAnswer, DeploymentRecord, FileKind, GuardOwner, Replace, ServiceInfo},
    format,
    https::routes_of,
    spec::image::registry,
};
use netd_compose::Hook;
use netd_deployments::{Action, RollbackPlan, Step};
use netd_swarm::service;
use serde_json::json;

use super::{
    depends_on,
    dry_run::{Change, changed_fields},
    inventory::{Inventory, stack_of},
    pre_start, record,
    report::{self, Report, with_object_name},
};
use crate::{
    CommandResult,
    commands::{
        service::{SpecChange, wait_for_tasks_to_end},
        volume::has_format,
    },
    context::{Context, WaitArgs},
    output::{Format, stderr},
    progress::Progress,
    wait::{self, Required, RolloutTarget},
};

/// The images keep their recorded digests. The plan has judged the routes and guards as a whole.
const WRITE_QUERY: &str = "resolve_image=false&take_routes=true&lift_guards=true";

#[derive(Debug, Args)]
pub(crate) struct Rollback {
    /// Stack name.
    stack: String,
    /// Show the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn run(cx: &Context, args: &Rollback) -> CommandResult {
    let stack = args.stack.as_str();
    if !has_format(cx, DeploymentRecord::RELEASE).await? {
        let message = format!(
            "deployments are recorded only once the cluster's upgrade to {} is finished",
            DeploymentRecord::RELEASE
        );
        let hint = format!(
            "deploy the former file\nfor later deployments: {}",
            format::FINISH_COMMAND
        );
        return Err(ApiError::new(Code::Unsupported, message, hint).because("upgrade_unfinished"));
    }
    let recorded = record::read(cx, stack).await?;
    let cluster = &Inventory::read(&cx.client).await?;
    let mut plan = record::plan_undoing(cluster, &recorded)?;
    for note in &plan.notes {
        stderr(&format!("note: {note}\n"));
    }
    if plan.restored.is_empty() && plan.steps.is_empty() {
        return Err(nothing_to_restore_error(stack, cluster, &recorded));
    }

    prepare_steps(cx, stack, cluster, &mut plan).await?;
    let mut report = Report::new(cx, stack);
    for warning in &plan.warnings {
        report.warn(warning.clone());
    }
    let changes = Vec::from_iter(plan.steps.iter().map(|step| describe_step(cluster, step)));
    if args.dry_run {
        let lines = String::from_iter(changes.iter().map(|change| change.line("would")));
        let answer = json!({"stack": stack, "objects": changes, "notes": plan.notes, "warnings": plan.warnings});
        return cx
            .out
            .print_result(&format!("{lines}nothing was changed"), stack, &answer);
    }
    if cx.out.format != Format::Name {
        stderr(&String::from_iter(changes.iter().map(|change| change.line("will"))));
    }

    record::close(cx, stack).await?;
    for step in &plan.steps {
        apply_step(cx, &args.wait, cluster, step, &mut report)
            .await
            .map_err(|mut error| {
                error
                    .hint
                    .push_str(&format!("\nto go on: netctl stack rollback {stack}"));
                error
            })?;
    }

    let state = if plan.steps.is_empty() {
        "rolled back already"
    } else {
        "rolled back"
    };
    if args.wait.detach {
        return report.print(cx, &format!("{state}; not waiting for its tasks"));
    }
    let (healthy, wanted) = wait_for_services(cx, &args.wait, cluster, &plan, report.revision).await?;
    report.print(cx, &format!("{state} ({healthy}/{wanted} healthy)"))
}

fn services_of<'a>(cluster: &'a Inventory, stack: &'a str) -> impl Iterator<Item = &'a ServiceInfo> {
    let services = cluster.services.iter();
    services.filter(move |info| stack_of(&info.service.spec.labels) == Some(stack))
}

fn nothing_to_restore_error(stack: &str, cluster: &Inventory, recorded: &DeploymentRecord) -> ApiError {
    if services_of(cluster, stack).next().is_none() {
        return ApiError::new(Code::NotFound, format!("there is no stack {stack}"), "netctl stack ls");
    }
    let message = if recorded.services.is_empty() {
        format!("no deployment of {stack} is recorded")
    } else {
        format!("the last deployment of {stack} has changed no service that a rollback could restore")
    };
    ApiError::new(Code::Conflict, message, "deploy the file that you want to return to")
}

/// Makes every check that could stop the rollback halfway, and completes the steps' logins for their registries.
async fn prepare_steps(cx: &Context, stack: &str, cluster: &Inventory, plan: &mut RollbackPlan) -> CommandResult {
    // The old tasks must not start beside a migration that the deployment has stopped waiting for.
    for info in services_of(cluster, stack) {
        if info
            .service
            .spec
            .labels
            .get(Hook::LABEL)
            .is_some_and(|value| value == Hook::JOB)
        {
            let name = &info.name;
            pre_start::check_ended(cx, name).await?;
            stderr(&format!(
                "note: the job {name} stays with its logs, until: netctl service rm {name}\n"
            ));
        }
    }

    for Step { name, spec, .. } in &mut plan.steps {
        check_references(cluster, spec).map_err(with_object_name("service", &name))?;
        renew_login(cluster, stack, name, spec);
        let pull = false;
        service::check_on_hosts(&cx.client, name, spec.clone(), &service::Options::default(), pull)
            .await
            .map_err(with_object_name("service", &name))?;
    }
    Ok(())
}

/// Fails if the user has removed a network, secret or config that `spec` needs.
fn check_references(cluster: &Inventory, spec: &ServiceSpec) -> CommandResult {
    if let Some(network) = spec.networks.iter().find(|name| cluster.network(name).is_none()) {
        let message = format!("its network {network} has been removed");
        return Err(ApiError::new(Code::Conflict, message, "deploy the former file"));
    }

    let routes = routes_of(spec);
    let of_routes = routes
        .values()
        .flat_map(|route| route.password.iter().chain(&route.certificate));
    let secrets = spec.run().secrets.iter().map(|file| &file.source).chain(of_routes);
    let configs = spec.run().configs.iter().map(|file| (FileKind::Config, &file.source));
    let mut files = secrets.map(|name| (FileKind::Secret, name)).chain(configs);
    match files.find(|(kind, name)| !cluster.has_file(*kind, name)) {
        Some((kind, name)) => Err(ApiError::new(
            Code::Conflict,
            format!("its {kind} {name} has been removed"),
            format!("netctl {kind} create {name} FILE"),
        )),
        None => Ok(()),
    }
}

/// Gives `spec` the stack's present login for its registry. The recorded one may have expired, and that of a pruned
/// service was removed with it.
fn renew_login(cluster: &Inventory, stack: &str, name: &Name, spec: &mut ServiceSpec) {
    let Some(recorded) = spec.run().registry_secret.clone() else {
        return;
    };
    let wanted = spec.run().image.as_deref().map(registry);
    let login_of = |info: &ServiceInfo| {
        let run = info.service.spec.run();
        run.registry_secret
            .clone()
            .filter(|_| run.image.as_deref().map(registry) == wanted)
    };

    let login = cluster
        .service(name)
        .and_then(login_of)
        .or_else(|| cluster.has_file(FileKind::Secret, &recorded).then_some(recorded))
        .or_else(|| services_of(cluster, stack).find_map(login_of));
    if login.is_none() {
        stderr(&format!(
            "warning: the registry login of {name} is gone, so its nodes pull the image without one\n"
        ));
    }
    spec.run_mut().registry_secret = login;
}

fn describe_step(cluster: &Inventory, step: &Step) -> Change {
    let action = match step.action {
        Action::Stop => "stopped",
        Action::Recreate => "created again",
        Action::Restore => "rolled back",
        Action::HandBack => "updated",
    };
    let mut change = Change::new("service", &step.name, action);
    if let Some(current) = cluster.service(&step.name) {
        change.fields = changed_fields("", &json!(current.service.spec), &json!(step.spec));
    }
    change
}

async fn apply_step(
    cx: &Context,
    args: &WaitArgs,
    cluster: &Inventory,
    step: &Step,
    report: &mut Report,
) -> CommandResult {
    let name = &step.name;
    for taker in &step.waits_for {
        depends_on::wait_for_taker(cx, args, &read_service(cx, taker).await?, name).await?;
    }

    // Either request fails if somebody has changed the service since the plan was made.
    let stored = if let Some(current) = cluster.service(name) {
        let request = Replace::new(&current.service, step.spec.clone());
        cx.client
            .post(&format!("/v1/services/{name}/update?{WRITE_QUERY}"), &request)
            .await
    } else {
        let netd = cx.client.with_header("if-none-match", "*");
        netd.put(&format!("/v1/services/{name}?{WRITE_QUERY}"), &step.spec)
            .await
    };
    let answer: ChangeAnswer = stored.map_err(with_object_name("service", name))?;
    report.revision = report.revision.max(answer.revision);

    let action = match step.action {
        Action::Recreate => report::Action::Created,
        _ => report::Action::Updated,
    };
    report.add("service", name.to_string(), action, &[]);

    if step.action == Action::Stop {
        let progress = &mut Progress::new(cx.out);
        wait::until_applied(cx, args, answer.revision, progress).await?;
        wait_for_tasks_to_end(cx, name, args, progress).await?;
    }
    Ok(())
}

async fn read_service(cx: &Context, name: &Name) -> Result<ServiceInfo, ApiError> {
    cx.client.get(&format!("/v1/services/{name}")).await
}

/// Waits for all restored services, also those of an interrupted rollback. Returns the numbers of healthy and wanted
/// tasks.
async fn wait_for_services(
    cx: &Context,
    args: &WaitArgs,
    cluster: &Inventory,
    plan: &RollbackPlan,
    revision: u64,
) -> Result<(usize, usize), ApiError> {
    let owners = Vec::from_iter(plan.restored.iter().cloned().map(GuardOwner::Service));
    wait::until_enforced(cx, args, revision, &owners).await?;
    for step in &plan.steps {
        let Some(before) = cluster.service(&step.name).map(|info| &info.service.spec) else {
            continue;
        };
        let change = SpecChange {
            name: &step.name,
            before,
            after: &step.spec,
            revision,
        };
        change.wait_for_proxy(cx, args).await?;
    }

    let progress = &mut Progress::new(cx.out);
    let mut healthy = 0;
    let mut wanted = 0;
    for name in &plan.restored {
        let spec = read_service(cx, name).await?.service.spec;
        let args = &depends_on::with_time_for_health(args, &spec);
        // If the restored tasks fail, the service may roll itself back to the deployed ones.
        let before = cluster.service(name).map(|info| &info.service.spec);
        let replaces_tasks = plan
            .steps
            .iter()
            .any(|step| step.name == *name && before.is_some_and(|before| before.replaces(&step.spec)));
        let target = if replaces_tasks {
            RolloutTarget::Update
        } else {
            RolloutTarget::Rollback
        };
        wait::rolled_out(cx, args, name, target, progress).await?;

        let required = match Required::for_change(before, &spec) {
            // Replicas that return, as after a failed `pre_start`, may have waited for a dead node before.
            Required::All => Required::AtLeastOne,
            required => required,
        };
        let tasks = wait::service_steady_with(cx, args, name, required, progress).await?;
        healthy += tasks.ready;
        wanted += tasks.wanted;
    }
    Ok((healthy, wanted))
}
