//! `netctl service`: declares the verbs for services, and has the tables of services and tasks.
//!
//! A *service* is a set of tasks that share a name, a virtual address (VIP) on each network, and published
//! ports. The larger verbs have modules of their own. `flags` holds the flags that `create` and `update`
//! share.

pub(crate) mod create;
mod dry_run;
pub(crate) mod flags;
mod guard_changes;
mod guard_notes;
mod help;
mod https_routes;
mod list_flags;
mod orders;
mod publish;
mod push_flags;
mod rebalance;
mod registry;
mod remove;
mod route_flags;
mod run_lists;
mod udp_replies;
mod update;

pub(super) use flags::Pair;
pub(super) use guard_changes::SpecChange;
pub(super) use remove::wait_for_tasks_to_end;

use std::str::FromStr;

use clap::Subcommand;
use model::{
    ApiError, EndpointState, Name,
    api::{ChangeAnswer, Preview, Scale, ServiceInfo, ServiceView, TaskState, TaskView},
    intent::{RolloutState, Service},
    pushed_image::name_for_table,
    reasons::BackendReason,
};

use crate::{
    CommandResult,
    bad_argument::BadArgument,
    commands::{batch, logs},
    context::{Context, ListArgs, WaitArgs},
    output::{Cell, Column, Table, Tone, cell, column, optional, optional_cell, wide},
    progress::Progress,
    wait::{self, Required},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a service: tasks that share one name and one virtual address.
    #[command(
        mut_args = help::arrange_create,
        after_help = "Examples:\n  netctl service create web --network app --replicas 2 --publish 80:8080 -- ./server --port 8080\n  netctl service create db --network app       for endpoints that are attached by hand"
    )]
    Create(Box<create::Create>),
    /// List the services.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  netctl service ls\n  netctl service ls --filter networks=app -o wide"
    )]
    Ls(ListArgs),
    /// List the current and past tasks of a service, and their nodes.
    #[command(after_help = "Examples:\n  netctl service ps web\n  netctl service ps web --filter wanted=yes")]
    Ps {
        /// Service name.
        name: Name,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Show the output of a service's tasks on all nodes.
    #[command(
        after_help = "Examples:\n  netctl service logs web\n  netctl service logs -f --tail 20 web\n  netctl service logs web -q       the lines alone"
    )]
    Logs {
        #[command(flatten)]
        args: logs::LogArgs,
        /// Service name.
        name: Name,
    },
    /// Show the details of a service, as JSON.
    #[command(after_help = "Example:\n  netctl service inspect web")]
    Inspect {
        /// Service name.
        name: Name,
    },
    /// Update a service, replacing its tasks in batches if needed. Settings that you omit stay unchanged.
    #[command(
        mut_args = help::arrange_update,
        after_help = "Examples:\n  netctl service update web --env-add LEVEL=debug\n  netctl service update web --update-parallelism 2 --update-order start-first -- ./server-2 --port 8080\n  netctl service update web --update-failure-action rollback --publish-add 443:8443"
    )]
    Update(Box<update::Update>),
    /// Replace the tasks of services in batches, without changing their settings.
    #[command(
        after_help = "Examples:\n  netctl service restart web\n  netctl service restart web api --detach\n\nIt goes by the rules of the service's updates (--update-parallelism, --update-order, ...)."
    )]
    Restart(update::Restart),
    /// Revert the last change of a service.
    #[command(after_help = "Example:\n  netctl service rollback web")]
    Rollback(update::Rollback),
    /// Change how many tasks a service has.
    #[command(after_help = "Example:\n  netctl service scale web=5")]
    Scale {
        /// Service and its number of tasks, e.g. web=5.
        #[arg(required = true, value_name = "NAME=N")]
        targets: Vec<ScaleTo>,
        /// Show where the tasks would run, without changing anything.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Move a limited number of running tasks to where a fresh placement would put them.
    #[command(
        after_help = "Example:\n  netctl service rebalance web --budget 5 --dry-run\n  netctl service rebalance web --budget 5\n\nA node that joins is given new tasks, and none that run: this moves some."
    )]
    Rebalance(rebalance::RebalanceArgs),
    /// Remove services. Their tasks are drained and stopped; the command waits until they have ended.
    #[command(visible_alias = "remove", after_help = "Example:\n  netctl service rm web")]
    Rm {
        /// Service names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<Name>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Publish a service's port on every node, or at a public name with HTTPS.
    #[command(
        override_usage = "netctl service publish [OPTIONS] [SERVICE] PORT",
        after_help = "Examples:\n  netctl service publish 80            the service whose tasks listen on 80, or the only one\n  netctl service publish web 80:8080\n  netctl service publish dns 53/udp\n  netctl service publish web auto:80   a free port of 30000-32767, kept over updates\n  netctl service publish web 192.0.2.1:80:8080\n  netctl service publish web 80 --mode host\n  netctl service publish web https://shop.example.com\n  netctl service publish api https://shop.example.com/api=9000 --strip-prefix\n  netctl service publish web https://www.example.com --redirect https://shop.example.com"
    )]
    Publish(publish::PublishArgs),
    /// Remove a published port.
    #[command(
        override_usage = "netctl service unpublish [OPTIONS] [SERVICE] PORT",
        after_help = "Examples:\n  netctl service unpublish 80\n  netctl service unpublish dns 53/udp"
    )]
    Unpublish(publish::Ports),
}

/// A service with the policies in effect, which its specification has only if somebody set them.
#[derive(serde::Serialize)]
struct Inspected {
    #[serde(flatten)]
    view: ServiceView,
    policies: orders::PoliciesInEffect,
}

/// An argument of `service scale`, such as `web=5`.
#[derive(Debug, Clone)]
pub(crate) struct ScaleTo {
    name: Name,
    replicas: u32,
}

impl std::fmt::Display for ScaleTo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}={}", self.name, self.replicas)
    }
}

impl FromStr for ScaleTo {
    type Err = BadArgument;
    fn from_str(s: &str) -> Result<Self, BadArgument> {
        let (name, number) = s
            .split_once('=')
            .ok_or_else(|| BadArgument::with_advice(s, "is not NAME=N", "use web=5"))?;
        let name: Name = name.parse()?;
        let replicas = number
            .parse()
            .ok()
            .filter(|n| *n <= model::ServiceSpec::MAX_REPLICAS)
            .ok_or_else(|| {
                BadArgument::with_advice(number, "is not a number from 0 to 1000000", format!("use {name}=5"))
            })?;
        Ok(ScaleTo { name, replicas })
    }
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Create(args) => create::run(cx, *args).await,
        Verb::Ls(list) => {
            let services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
            cx.out.print_table(&table(&services), &list.filter)
        }
        Verb::Ps { name, list } => {
            let mut tasks = cx.tasks_of(&name).await?;
            let view = cx.client.get::<ServiceView>(&format!("/v1/services/{name}")).await.ok();
            tasks.extend(view.iter().flat_map(attached_backends));
            cx.out.print_table(&tasks_table(&tasks), &list.filter)?;
            // A replica that could not be placed has no row, so show the service's own problem too.
            if let Some(trouble) = view.and_then(|view| view.trouble()) {
                crate::output::stderr(&format!("warning: {trouble}\n"));
            }
            crate::output::stderr(&super::volume::notes_on_left_data(cx, |service| *service == name).await);
            Ok(())
        }
        Verb::Logs { args, name } => {
            read_if_has_tasks(cx, &name, "read their output").await?;
            logs::run(cx, &format!("/v1/services/{name}/logs"), &args).await
        }
        Verb::Inspect { name } => {
            let view: ServiceView = cx.client.get(&format!("/v1/services/{name}")).await?;
            let policies = orders::PoliciesInEffect::of(&view);
            cx.out.print_object(name.as_str(), &Inspected { view, policies })
        }
        Verb::Update(args) => update::update(cx, *args).await,
        Verb::Restart(args) => update::restart(cx, args).await,
        Verb::Rollback(args) => update::rollback(cx, args).await,
        Verb::Scale {
            targets, dry_run: true, ..
        } => {
            for target in &targets {
                read_if_has_tasks(cx, &target.name, "change their number").await?;
                dry_run::print_preview(cx, &target.name, &Preview::Replicas(target.replicas)).await?;
            }
            Ok(())
        }
        Verb::Scale { targets, wait, .. } => scale(cx, &targets, &wait).await,
        Verb::Rebalance(args) => {
            read_if_has_tasks(cx, &args.name, "move them").await?;
            rebalance::run(cx, args).await
        }
        Verb::Rm { names, wait } => remove::run(cx, &names, &wait).await,
        Verb::Publish(ports) => publish::publish(cx, ports).await,
        Verb::Unpublish(ports) => publish::unpublish(cx, ports).await,
    }
}

/// Reads a service for a verb that acts on its tasks, and fails if netd starts none. `action` is what the verb does.
///
/// Returns `None` if the read fails, since the verb's own request then reports why.
async fn read_if_has_tasks(cx: &Context, name: &Name, action: &str) -> Result<Option<ServiceInfo>, ApiError> {
    match cx.client.get::<ServiceInfo>(&format!("/v1/services/{name}")).await {
        Ok(info) if !info.service.spec.has_tasks() => Err(ApiError::without_tasks(name, action)),
        read => Ok(read.ok()),
    }
}

/// Sends all requests before waiting, so that the services scale concurrently.
async fn scale(cx: &Context, targets: &[ScaleTo], wait: &WaitArgs) -> CommandResult {
    let changes = batch::change_each(targets, async |target| {
        let body = Scale {
            replicas: target.replicas,
        };
        let path = format!("/v1/services/{}", target.name);
        let before = read_if_has_tasks(cx, &target.name, "change their number").await?;
        let replicas_before = before.map_or(0, |info| info.service.spec.replicas);
        let changed: ChangeAnswer = cx.client.post(&format!("{path}/scale"), &body).await?;
        Ok((changed, replicas_before))
    })
    .await?;

    for (target, (changed, replicas_before)) in targets.iter().zip(&changes) {
        if target.replicas < *replicas_before && !wait.detach {
            wait::warn_of_stale_nodes(cx).await;
        }
        wait_and_report(
            cx,
            wait,
            &target.name,
            changed,
            &format!("{} scaled to {}", target.name, target.replicas),
            Required::for_replicas(*replicas_before, target.replicas),
        )
        .await?;
    }
    Ok(())
}

/// Waits for a service change to take effect, then prints the result.
async fn wait_and_report(
    cx: &Context,
    wait: &WaitArgs,
    name: &Name,
    changed: &ChangeAnswer,
    summary: &str,
    required: Required,
) -> CommandResult {
    wait_and_report_at(cx, wait, name, changed.revision, summary, changed, required).await
}

/// Like [`wait_and_report`], for any response type.
async fn wait_and_report_at<T: serde::Serialize>(
    cx: &Context,
    wait: &WaitArgs,
    name: &Name,
    revision: u64,
    summary: &str,
    changed: &T,
    required: Required,
) -> CommandResult {
    if wait.detach {
        return cx.out.print_result(
            &format!("{summary}; not waiting for its tasks (revision {revision})"),
            name.as_str(),
            changed,
        );
    }

    let mut progress = Progress::new(cx.out);
    wait::until_applied(cx, wait, revision, &mut progress).await?;
    let readiness = wait::service_steady(cx, wait, name, required, &mut progress).await?;
    drop(progress);

    let state = if readiness.job { "completed" } else { "healthy" };
    let sentence = format!("{summary} ({}/{} {state})", readiness.ready, readiness.wanted);
    cx.out.print_result(&sentence, name.as_str(), changed)
}

fn state_cell(state: TaskState) -> Cell {
    let tone = match state {
        TaskState::Running => Tone::Good,
        TaskState::Complete | TaskState::Shutdown => Tone::Plain,
        _ if state.is_failure() => Tone::Bad,
        _ => Tone::Warn,
    };
    Cell::toned(state.word(), tone)
}

/// VIPs of a service, first network first.
pub(crate) fn vips(service: &Service) -> Vec<String> {
    let order = service.spec.networks.iter();
    order
        .filter_map(|n| service.vips.get(n))
        .flat_map(|vip| [Some(vip.v4.to_string()), vip.v6.map(|a| a.to_string())])
        .flatten()
        .collect()
}

/// Shows ready and wanted tasks as `2/2`, or `complete` if all have succeeded. A job shows `1/2 completed`.
pub(crate) fn health_cell(view: &ServiceView) -> Cell {
    let readiness = wait::service_progress(view, &[]);
    if readiness.job {
        let tone = match (readiness.done, view.failed) {
            (true, _) => Tone::Good,
            (_, 0) => Tone::Plain,
            _ => Tone::Bad,
        };
        return Cell::toned(format!("{}/{} completed", readiness.ready, readiness.wanted), tone);
    }

    let tone = match (readiness.ready, readiness.wanted) {
        (0, 0) if view.complete > 0 => return Cell::toned("complete", Tone::Good),
        (ready, wanted) if ready == wanted => Tone::Good,
        (0, _) => Tone::Bad,
        _ => Tone::Warn,
    };
    Cell::toned(format!("{}/{}", readiness.ready, readiness.wanted), tone)
}

/// The progress of the service's last rollout, if noteworthy.
fn rollout_cell(service: &Service) -> Cell {
    let Some(rollout) = &service.rollout else {
        return cell("");
    };
    let (word, tone) = match rollout.state {
        RolloutState::Completed => ("", Tone::Plain),
        RolloutState::Updating => ("updating", Tone::Warn),
        RolloutState::Paused => ("update-paused", Tone::Bad),
        RolloutState::RollbackStarted => ("rolling-back", Tone::Warn),
        RolloutState::RollbackPaused => ("rollback-paused", Tone::Bad),
        RolloutState::RollbackCompleted => ("rolled-back", Tone::Warn),
    };
    Cell::toned(word, tone)
}

const COLUMNS: &[Column] = &[
    column("NAME"),
    column("HEALTHY"),
    column("VIPS"),
    column("PORTS"),
    column("NETWORKS"),
    optional("IMAGE"),
    column("CHANGE"),
    column("PROBLEM"),
    wide("COMMAND"),
];

pub(super) fn table(services: &[ServiceView]) -> Table {
    let mut table = Table::new(COLUMNS);
    for view in services {
        let networks: Vec<&str> = view.service.spec.networks.iter().map(Name::as_str).collect();
        let ports = view.service.published().texts();
        let problems: Vec<String> = view.why().into_iter().chain(view.closed_ways_out()).collect();
        let cells = vec![
            cell(&view.name),
            health_cell(view),
            cell(vips(&view.service).join(",")),
            cell(ports.join(",")),
            cell(networks.join(",")),
            optional_cell(view.service.spec.run().image.as_deref().map(name_for_table)),
            rollout_cell(&view.service),
            Cell::toned(problems.join("; "), Tone::Bad),
            cell(view.service.spec.command.join(" ")),
        ];
        table.row(&view.name, cells, view);
    }
    table
}

const TASK_COLUMNS: &[Column] = &[
    column("TASK"),
    column("NODE"),
    column("WANTED"),
    column("STATE"),
    column("SINCE"),
    column("ADDRESSES"),
    optional("IMAGE"),
    column("MESSAGE"),
    wide("RESTARTS"),
    wide("GENERATION"),
    wide("HEALTH"),
    wide("PID"),
];

/// The slot of a row that stands for an attached backend. Those of tasks begin at 1.
const NO_SLOT: u32 = 0;

/// Describes the backends that were attached by hand or by an orchestrator, for the table of tasks.
pub(crate) fn attached_backends(view: &ServiceView) -> impl Iterator<Item = TaskView> {
    let attached = view.backends.iter().filter(|backend| backend.slot.is_none());
    attached.map(|backend| {
        let addresses = [backend.v4.map(|v4| v4.to_string()), backend.v6.map(|v6| v6.to_string())];
        let is_draining = backend.state == EndpointState::Draining;
        TaskView {
            id: backend.endpoint.clone(),
            service: view.name.clone(),
            slot: NO_SLOT,
            node: backend.node,
            hostname: backend.hostname.clone(),
            desired: !is_draining,
            state: if backend.in_use || is_draining {
                TaskState::Running
            } else {
                TaskState::Starting
            },
            since_s: 0,
            message: backend.why.clone().unwrap_or_else(|| "attached".to_owned()),
            addresses: addresses.into_iter().flatten().collect(),
            restarts: 0,
            generation: 0,
            health: backend.has_reason(BackendReason::Unhealthy).then_some(false),
            pid: None,
            exhausted: false,
            image: None,
            reason: None,
        }
    })
}

pub(crate) fn tasks_table(tasks: &[TaskView]) -> Table {
    let mut table = Table::new(TASK_COLUMNS);
    for task in tasks {
        // netd knows no history of an attached backend.
        let if_task = |known: Cell| if task.slot == NO_SLOT { cell("") } else { known };
        let cells = vec![
            cell(&task.id),
            cell(format!("{} {}", task.node, task.hostname).trim_end()),
            cell(if task.desired { "yes" } else { "no" }),
            state_cell(task.state),
            if_task(cell(format_age(task.since_s))),
            cell(task.addresses.join(",")),
            optional_cell(task.image.as_deref().map(name_for_table)),
            cell(&task.message),
            if_task(cell(task.restarts)),
            if_task(cell(task.generation)),
            task_health_cell(task.health),
            optional_cell(task.pid),
        ];
        table.row(&task.id, cells, task);
    }
    table
}

fn task_health_cell(health: Option<bool>) -> Cell {
    match health {
        Some(true) => Cell::toned("healthy", Tone::Good),
        Some(false) => Cell::toned("unhealthy", Tone::Bad),
        None => cell(""),
    }
}

/// Formats an age in its largest unit only: `5s`, `3m`, `2h`, `4d`.
fn format_age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..86_400 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn services() {
        insta::assert_snapshot!(fixture::show(&table(&fixture::services())));
    }

    #[test]
    fn tasks() {
        insta::assert_snapshot!(fixture::show(&tasks_table(&fixture::tasks())));
    }

    #[test]
    fn scale_targets() {
        let t: ScaleTo = "web=5".parse().unwrap();
        assert_eq!((t.name.as_str(), t.replicas), ("web", 5));
        for bad in ["web", "=5", "web=", "web=-1", "web=1000001", "w+b=1"] {
            assert!(bad.parse::<ScaleTo>().is_err(), "{bad}");
        }
    }

    #[test]
    fn spans_of_time() {
        let texts = [0, 59, 60, 3600, 86_400 * 3].map(format_age);
        assert_eq!(texts, ["0s", "59s", "1m", "1h", "3d"]);
    }
}
