//! `netctl service ...`

pub(crate) mod create;
mod dry_run;
pub(crate) mod flags;
mod guard_notes;
mod help;
mod https_routes;
mod list_flags;
mod publish;
mod push_flags;
mod rebalance;
mod registry;
mod remove;
mod run_lists;
mod update;

pub(super) use flags::Pair;
pub(super) use remove::tasks_ended;

use std::str::FromStr;

use clap::Subcommand;
use model::{
    Name,
    api::{ChangeAnswer, Preview, Scale, ServiceView, TaskState, TaskView},
    intent::{RolloutState, Service},
    spec::image::without_digest,
};

use crate::{
    Run,
    commands::logs,
    context::{Context, ListArgs, WaitArgs},
    output::{Cell, Column, Table, Tone, cell, column, maybe, optional, wide},
    progress::Progress,
    wait,
    words::state_word,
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
    /// Remove a service. Its tasks are drained and stopped; the command waits until they have ended.
    #[command(visible_alias = "remove", after_help = "Example:\n  netctl service rm web")]
    Rm {
        /// Service name.
        name: Name,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Publish a service's port on every node.
    #[command(
        override_usage = "netctl service publish [OPTIONS] [SERVICE] PORT",
        after_help = "Examples:\n  netctl service publish 80            the service whose tasks listen on 80, or the only one\n  netctl service publish web 80:8080\n  netctl service publish dns 53/udp\n  netctl service publish web auto:80   a free port of 30000-32767, kept over updates\n  netctl service publish web 192.0.2.1:80:8080\n  netctl service publish web 80 --mode host"
    )]
    Publish(publish::Ports),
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
    policies: model::spec::Policies,
}

/// `web=5`.
#[derive(Debug, Clone)]
pub(crate) struct ScaleTo {
    name: Name,
    replicas: u32,
}

impl FromStr for ScaleTo {
    type Err = String;
    fn from_str(s: &str) -> Result<Self, String> {
        let (name, number) = s
            .split_once('=')
            .ok_or_else(|| format!("{s:?} is not NAME=N; use web=5"))?;
        let name: Name = name.parse().map_err(|e: model::BadValue| e.to_string())?;
        let replicas = number
            .parse()
            .ok()
            .filter(|n| *n <= model::ServiceSpec::MAX_REPLICAS)
            .ok_or_else(|| format!("{number:?} is not a number from 0 to 1000000; use {name}=5"))?;
        Ok(ScaleTo { name, replicas })
    }
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> Run {
    match verb {
        Verb::Create(args) => create::run(cx, *args).await,
        Verb::Ls(list) => {
            let services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
            cx.out.table(&table(&services), &list.filter)
        }
        Verb::Ps { name, list } => {
            let tasks: Vec<TaskView> = cx.client.get(&format!("/v1/services/{name}/tasks")).await?;
            cx.out.table(&tasks_table(&tasks), &list.filter)?;
            // A slot without a node has no row.
            let view = cx.client.get::<ServiceView>(&format!("/v1/services/{name}")).await;
            if let Some(trouble) = view.ok().and_then(|view| view.trouble()) {
                crate::output::stderr(&format!("warning: {trouble}\n"));
            }
            crate::output::stderr(&super::volume::notes_on_left_data(cx, |service| *service == name).await);
            Ok(())
        }
        Verb::Logs { args, name } => logs::run(cx, &format!("/v1/services/{name}/logs"), &args).await,
        Verb::Inspect { name } => {
            let view: ServiceView = cx.client.get(&format!("/v1/services/{name}")).await?;
            let policies = view.service.spec.policies();
            cx.out.one(name.as_str(), &Inspected { view, policies })
        }
        Verb::Update(args) => update::update(cx, *args).await,
        Verb::Restart(args) => update::restart(cx, args).await,
        Verb::Rollback(args) => update::rollback(cx, args).await,
        Verb::Scale {
            targets, dry_run: true, ..
        } => {
            for t in &targets {
                dry_run::show(cx, &t.name, &Preview::Replicas(t.replicas)).await?;
            }
            Ok(())
        }
        Verb::Scale { targets, wait, .. } => scale(cx, &targets, &wait).await,
        Verb::Rebalance(args) => rebalance::run(cx, args).await,
        Verb::Rm { name, wait } => remove::run(cx, &name, &wait).await,
        Verb::Publish(ports) => publish::publish(cx, ports).await,
        Verb::Unpublish(ports) => publish::unpublish(cx, ports).await,
    }
}

/// Sends all requests before waiting, so that the services scale concurrently.
async fn scale(cx: &Context, targets: &[ScaleTo], wait: &WaitArgs) -> Run {
    let mut changes = Vec::new();
    for t in targets {
        let body = Scale { replicas: t.replicas };
        let path = format!("/v1/services/{}/scale", t.name);
        changes.push(cx.client.post::<ChangeAnswer>(&path, &body).await?);
    }
    for (t, changed) in targets.iter().zip(&changes) {
        settle(
            cx,
            wait,
            &t.name,
            changed,
            &format!("{} scaled to {}", t.name, t.replicas),
        )
        .await?;
    }
    Ok(())
}

/// Waits for a service change to take effect, then prints the result.
async fn settle(cx: &Context, wait: &WaitArgs, name: &Name, changed: &ChangeAnswer, done: &str) -> Run {
    settle_at(cx, wait, name, changed.revision, done, changed).await
}

/// Like `settle`, for any response type.
async fn settle_at<T: serde::Serialize>(
    cx: &Context,
    wait: &WaitArgs,
    name: &Name,
    revision: u64,
    done: &str,
    changed: &T,
) -> Run {
    if wait.detach {
        return cx.out.done(
            &format!("{done}; not waiting for its tasks (revision {revision})"),
            name.as_str(),
            changed,
        );
    }
    let mut progress = Progress::new(cx.out);
    wait::everywhere(cx, wait, revision, &mut progress).await?;
    let v = wait::service_steady(cx, wait, name, &mut progress).await?;
    drop(progress);
    let state = if v.job { "completed" } else { "healthy" };
    let sentence = format!("{done} ({}/{} {state})", v.ready, v.wanted);
    cx.out.done(&sentence, name.as_str(), changed)
}

fn state_cell(state: TaskState) -> Cell {
    let tone = match state {
        TaskState::Running => Tone::Good,
        TaskState::Complete | TaskState::Shutdown => Tone::Plain,
        _ if state.is_failure() => Tone::Bad,
        _ => Tone::Warn,
    };
    Cell::toned(state_word(state), tone)
}

/// VIPs of a service, first network first.
pub(crate) fn vips(service: &Service) -> Vec<String> {
    let order = service.spec.networks.iter();
    order
        .filter_map(|n| service.vips.get(n))
        .flat_map(|v| [Some(v.v4.to_string()), v.v6.map(|a| a.to_string())])
        .flatten()
        .collect()
}

/// `2/2`, coloured by health, or `complete` if all tasks have succeeded. A job shows `1/2 completed`.
pub(crate) fn health_cell(view: &ServiceView) -> Cell {
    let v = wait::service_progress(view, &[]);
    if v.job {
        let tone = match (v.done, view.failed) {
            (true, _) => Tone::Good,
            (_, 0) => Tone::Plain,
            _ => Tone::Bad,
        };
        return Cell::toned(format!("{}/{} completed", v.ready, v.wanted), tone);
    }
    let tone = match (v.ready, v.wanted) {
        (0, 0) if view.complete > 0 => return Cell::toned("complete", Tone::Good),
        (r, w) if r == w => Tone::Good,
        (0, _) => Tone::Bad,
        _ => Tone::Warn,
    };
    Cell::toned(format!("{}/{}", v.ready, v.wanted), tone)
}

/// The progress of the service's last rollout, if noteworthy.
fn change_cell(service: &Service) -> Cell {
    let Some(r) = &service.rollout else {
        return cell("");
    };
    let (word, tone) = match r.state {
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
    for s in services {
        let networks: Vec<&str> = s.service.spec.networks.iter().map(Name::as_str).collect();
        let ports = s.service.published().texts();
        let cells = vec![
            cell(&s.name),
            health_cell(s),
            cell(vips(&s.service).join(",")),
            cell(ports.join(",")),
            cell(networks.join(",")),
            maybe(s.service.spec.run().image.as_deref().map(without_digest)),
            change_cell(&s.service),
            Cell::toned(s.why().unwrap_or_default(), Tone::Bad),
            cell(s.service.spec.command.join(" ")),
        ];
        table.row(&s.name, cells, s);
    }
    table
}

const TASKS: &[Column] = &[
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

pub(crate) fn tasks_table(tasks: &[TaskView]) -> Table {
    let mut table = Table::new(TASKS);
    for t in tasks {
        let cells = vec![
            cell(&t.id),
            cell(format!("{} {}", t.node, t.hostname).trim_end()),
            cell(if t.desired { "yes" } else { "no" }),
            state_cell(t.state),
            cell(ago(t.since_s)),
            cell(t.addresses.join(",")),
            maybe(t.image.as_deref().map(without_digest)),
            cell(&t.message),
            cell(t.restarts),
            cell(t.generation),
            health_word(t.health),
            maybe(t.pid),
        ];
        table.row(&t.id, cells, t);
    }
    table
}

fn health_word(health: Option<bool>) -> Cell {
    match health {
        Some(true) => Cell::toned("healthy", Tone::Good),
        Some(false) => Cell::toned("unhealthy", Tone::Bad),
        None => cell(""),
    }
}

/// `5s`, `3m`, `2h`, `4d`: the largest unit is enough for a column.
fn ago(s: u64) -> String {
    match s {
        0..60 => format!("{s}s"),
        60..3600 => format!("{}m", s / 60),
        3600..86_400 => format!("{}h", s / 3600),
        _ => format!("{}d", s / 86_400),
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
        let texts = [0, 59, 60, 3600, 86_400 * 3].map(ago);
        assert_eq!(texts, ["0s", "59s", "1m", "1h", "3d"]);
    }
}
