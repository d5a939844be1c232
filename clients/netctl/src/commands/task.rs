//! `netctl task`: lists and inspects tasks, and reads their logs.
//!
//! A *task* is one run of a service's process or container. It occupies a *slot*, such as `web.1`, which
//! its replacement inherits. So one id stands for the current task and its predecessors.

use clap::Subcommand;
use model::{
    EndpointId,
    api::{MAX_TASKS, TaskView},
};

use crate::{
    CommandResult,
    commands::{logs, service::tasks_table},
    context::{Context, ListArgs},
    output,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the current and past tasks of all services.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  netctl task ls\n  netctl task ls --filter state=failed\n  netctl task ls --filter wanted=yes -q"
    )]
    Ls(ListArgs),
    /// Show the output of a task and of earlier tasks in its slot.
    #[command(after_help = "Examples:\n  netctl task logs web.1\n  netctl task logs -f --tail 20 web.1")]
    Logs {
        #[command(flatten)]
        args: logs::LogArgs,
        /// Service and slot, e.g. web.1.
        task: EndpointId,
    },
    /// Show the details of a task and of earlier tasks in its slot, as JSON.
    #[command(after_help = "Example:\n  netctl task inspect web.1")]
    Inspect {
        /// Service and slot, e.g. web.1.
        task: EndpointId,
    },
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Ls(list) => {
            let tasks: Vec<TaskView> = cx.client.get("/v1/tasks").await?;
            if tasks.len() >= MAX_TASKS {
                output::stderr(&format!(
                    "note: the first {MAX_TASKS} are shown; all of a service: netctl service ps NAME\n"
                ));
            }
            cx.out.print_table(&tasks_table(&tasks), &list.filter)
        }
        Verb::Logs { args, task } => logs::run(cx, &format!("/v1/tasks/{task}/logs"), &args).await,
        Verb::Inspect { task } => {
            let tasks: Vec<TaskView> = cx.client.get(&format!("/v1/tasks/{task}")).await?;
            cx.out.print_object(task.as_str(), &tasks)
        }
    }
}
