//! `netctl stack rollback`: undoes the last deployment of a stack. The package `netd-deployments` makes the plan.

mod dead_nodes;
mod prepare;
mod steps;

use clap::Args;
use model::{
    ApiError, Code, Name,
    api::{DeploymentRecord, GuardOwner, ServiceInfo},
    https::{RouteKey, routes_of},
};
use netd_deployments::{Action, RollbackPlan, Step};
use netd_util::shell::Word;
use serde_json::json;

use super::{
    depends_on,
    dry_run::{Change, changed_fields},
    inventory::{Inventory, stack_of},
    record,
    report::Report,
    siblings,
};
use crate::{
    CommandResult,
    commands::{https, service::SpecChange, volume::notes_on_left_data},
    context::{Context, WaitArgs},
    interrupt::{self, cancel_on_ctrl_c},
    output::{Format, stderr},
    progress::Progress,
    wait::{self, Required, RolloutTarget},
};

#[derive(Debug, Args)]
pub(crate) struct Rollback {
    /// Stack name.
    stack: String,
    /// Show the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Begin without waiting until a node has each former image.
    #[arg(long)]
    no_pull: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn run(cx: &Context, args: &Rollback) -> CommandResult {
    let stack = args.stack.as_str();
    let recorded = record::read(cx, stack).await?;
    let cluster = &Inventory::read(&cx.client).await?;
    let mut plan = record::plan_undoing(cluster, &recorded)?;
    dead_nodes::free_services(cx, stack, cluster, &mut plan).await?;
    for note in &plan.notes {
        stderr(&format!("note: {note}\n"));
    }
    if plan.restored.is_empty() && plan.steps.is_empty() {
        return Err(nothing_to_restore_error(stack, cluster, &recorded));
    }

    prepare::check_steps(cx, stack, cluster, &mut plan).await?;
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

    if !args.no_pull {
        prepare::pull_images(cx, &args.wait, cluster, &plan).await?;
    }

    interrupt::catch();
    record::close(cx, stack).await?;
    cancel_on_ctrl_c(steps::apply(cx, &args.wait, cluster, &plan.steps, &mut report))
        .await
        .map_err(|mut error| {
            error
                .hint
                .push_str(&format!("\nto go on: netctl stack rollback {}", Word(&stack)));
            error
        })?;

    let state = if plan.steps.is_empty() {
        "rolled back already"
    } else {
        "rolled back"
    };
    if args.wait.detach {
        return report.print(cx, &format!("{state}; not waiting for its tasks"));
    }
    let (healthy, wanted) = wait_for_services(cx, &args.wait, cluster, &plan, report.revision).await?;
    wait_for_routes(cx, &args.wait, cluster, &recorded, &plan).await?;

    let (others_healthy, others_wanted) =
        siblings::count_tasks(cx, |name| plan.restored.contains(name), &mut report).await?;
    // A service that returns to its former volume no longer sees what it has written to the new one.
    stderr(&notes_on_left_data(cx, |name| plan.restored.contains(name)).await);
    report.print(
        cx,
        &format!(
            "{state} ({}/{} healthy)",
            healthy + others_healthy,
            wanted + others_wanted
        ),
    )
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

/// Waits until the proxy serves the routes that the restored services regain, also those of an interrupted rollback.
///
/// Routes that have stayed do not count, so that a hotfix does not fail for a fault that it has not caused.
async fn wait_for_routes(
    cx: &Context,
    args: &WaitArgs,
    cluster: &Inventory,
    recorded: &DeploymentRecord,
    plan: &RollbackPlan,
) -> CommandResult {
    for name in &plan.restored {
        let deployed = recorded.services.get(name).and_then(|change| change.after.as_ref());
        let current = cluster.service(name).map(|info| &info.service.spec);
        let earlier_routes = [deployed, current].map(|spec| spec.map(routes_of).unwrap_or_default());
        let is_regained = |key: &RouteKey| earlier_routes.iter().any(|routes| !routes.contains_key(key));

        let restored = read_service(cx, name).await?.service.spec;
        https::wait_for_labelled_names(cx, args, [&restored].into_iter(), is_regained).await?;
    }
    Ok(())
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

async fn read_service(cx: &Context, name: &Name) -> Result<ServiceInfo, ApiError> {
    cx.client.get(&format!("/v1/services/{name}")).await
}

/// Waits for all restored services, also those of an interrupted rollback. Returns the numbers of healthy and wanted
/// tasks. A service that needs a dead node fails the wait as soon as the others are ready.
async fn wait_for_services(
    cx: &Context,
    args: &WaitArgs,
    cluster: &Inventory,
    plan: &RollbackPlan,
    revision: u64,
) -> Result<(usize, usize), ApiError> {
    let owners = Vec::from_iter(plan.restored.iter().cloned().map(GuardOwner::Service));
    wait::until_enforced(cx, args, revision, &owners).await?;

    let mut stops_tasks = false;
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
        stops_tasks |= wait::stops_tasks(before, &step.spec);
    }
    if stops_tasks {
        wait::warn_of_stale_nodes(cx).await;
    }

    let progress = &mut Progress::new(cx.out);
    let mut healthy = 0;
    let mut wanted = 0;
    let mut blocked = Vec::new();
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

        let required = match Required::for_change(before, &spec) {
            // Replicas that return, as after a failed `pre_start`, may have waited for a dead node before.
            Required::All => Required::AtLeastOne,
            required => required,
        };
        let steady = async {
            wait::rolled_out(cx, args, name, target, progress).await?;
            wait::service_steady(cx, args, name, required, progress).await
        };
        tokio::select! {
            tasks = steady => {
                let tasks = tasks?;
                healthy += tasks.ready;
                wanted += tasks.wanted;
            }
            error = dead_nodes::until_blocked(cx, name, &spec), if required != Required::Nothing => blocked.push(error),
        }
    }

    if let Some(first) = blocked.first() {
        let lines = Vec::from_iter(blocked.iter().map(|error| error.message.as_str()));
        return Err(wait::not_converged(lines.join("\n"), &first.hint));
    }
    Ok((healthy, wanted))
}
