//! `netctl stack deploy`

use clap::{Arg, ArgAction, Args, ValueEnum};
use model::{ApiError, api::ServiceInfo, intent::RolloutState};
use netd_compose::IMAGE_LABEL;
use netd_swarm::{file, network, service};
use serde_json::Value;

use super::{
    files::Files,
    inventory::{Inventory, stack_of},
    plan::{Plan, PlannedService, Planner, name_in},
    remove::remove,
    report::{Report, about},
};
use crate::{
    Run,
    commands::service::tasks_ended,
    context::{Context, WaitArgs},
    docker_credentials, local_image,
    progress::Progress,
    wait::{self, RolloutTarget},
};

#[derive(Debug, Args)]
#[command(mut_arg("detach", with_optional_value))]
pub(crate) struct Deploy {
    /// Stack name; it prefixes the names of the stack's objects.
    stack: String,
    #[command(flatten)]
    files: Files,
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
    let stack = args.stack.as_str();
    let requests = &args.files.requests(stack)?;
    let cluster = &Inventory::read(&cx.client).await?;
    let planner = Planner {
        netd: &cx.client,
        stack,
        requests,
        cluster,
    };
    let plan = planner.plan(args.prune).await?;
    let mut report = Report::new(cx, stack);
    let services = match apply(cx, args, &plan, &mut report).await {
        Ok(services) => services,
        Err(mut error) => {
            let existed = cluster
                .services
                .iter()
                .any(|info| stack_of(&info.service.spec.labels) == Some(stack));
            if existed || undo(cx, &args.wait, &mut report).await.is_err() {
                error
                    .hint
                    .push_str("\nthe changes listed above stay; deploy again to make the others");
            }
            return Err(error);
        }
    };
    if args.wait.detach {
        return report.print(
            cx,
            &format!("deployed; not waiting for its tasks (revision {})", report.revision),
        );
    }
    let (healthy, wanted) = settle(cx, &args.wait, &plan, &services, report.revision).await?;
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
        .map(|planned| request(args, planned))
        .collect::<Result<_, _>>()?;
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
    }
    let mut services = Vec::new();
    for (PlannedService { name, stored, .. }, (body, options)) in plan.services.iter().zip(&requests) {
        let outcome = service::apply(netd, body, options)
            .await
            .map_err(about("service", name))?;
        let now: ServiceInfo = netd.get(&format!("/v1/services/{name}")).await?;
        if options.resolve_image {
            local_image::note_difference(&now.service.spec).await;
        }
        let action = match stored {
            _ if outcome.created => "created",
            Some(before) if before.service.spec == now.service.spec => "unchanged",
            _ => "updated",
        };
        report.add_outcome("service", action, outcome);
        services.push(now);
    }
    Ok(services)
}

/// Carries over the fields that earlier deployments and restarts have set, so that an unchanged file replaces no task.
fn request(args: &Deploy, planned: &PlannedService) -> Result<(Value, service::Options), ApiError> {
    let mut body = planned.body.clone();
    let task = &mut body["TaskTemplate"];
    let mut options = service::Options {
        resolve_image: args.resolve_image != Resolve::Never,
        ..Default::default()
    };
    if args.with_registry_auth {
        options.registry_auth =
            docker_credentials::registry_auth(task["ContainerSpec"]["Image"].as_str().unwrap_or_default())?;
    }
    if let Some(stored) = planned.stored {
        let old = service::spec(&stored.name, &stored.service.spec, &());
        let old_task = &old["TaskTemplate"];
        task["ForceUpdate"] = old_task["ForceUpdate"].clone();
        if old["Labels"][IMAGE_LABEL] == planned.body["Labels"][IMAGE_LABEL] {
            task["Placement"]["Platforms"] = old_task["Placement"]["Platforms"].clone();
            if args.resolve_image != Resolve::Always {
                task["ContainerSpec"]["Image"] = old_task["ContainerSpec"]["Image"].clone();
                options.resolve_image = false;
            }
        }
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
    args: &WaitArgs,
    plan: &Plan<'_>,
    services: &[ServiceInfo],
    revision: u64,
) -> Result<(usize, usize), ApiError> {
    let progress = &mut Progress::new(cx.out);
    wait::everywhere(cx, args, revision, progress).await?;
    let (mut healthy, mut wanted) = (0, 0);
    for ServiceInfo { name, service, .. } in services {
        // A rollback that is complete already belongs to an earlier change.
        if service
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.state != RolloutState::RollbackCompleted)
        {
            wait::rolled_out(cx, args, name, RolloutTarget::Update, progress).await?;
        }
        let tasks = wait::service_steady(cx, args, name, progress).await?;
        healthy += tasks.ready;
        wanted += tasks.wanted;
    }
    for info in &plan.pruned {
        tasks_ended(cx, &info.name, args, progress).await?;
    }
    Ok((healthy, wanted))
}
