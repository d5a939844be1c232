//! `netctl stack`. A stack consists of the objects that bear its name in a label, as in Swarm.
//!
//! The leader deploys and rolls back. For `deploy`, netctl does only this:
//!
//! 1. `sources` reads the files and prepares the images, with `files`, `compose`, `selection`, `built_images` and
//!    `pushed_images`.
//! 2. `request` translates them against the cluster's `inventory`, with `compose_names`.
//! 3. `watch` submits the request and follows the deployment, or `dry_run` prints it, with its `effects`.
//! 4. `effective` waits for the guards and routes, and prints the `report`.

mod bodies;
mod built_images;
mod compose;
mod compose_names;
mod deploy;
mod deploy_args;
mod dry_run;
mod effective;
mod effects;
mod files;
mod inventory;
mod list;
mod pushed_images;
mod remove;
mod report;
mod request;
mod rollback;
mod selection;
mod sources;
mod watch;
mod ways_out;

use clap::Subcommand;

use crate::{
    CommandResult,
    context::{Context, ListArgs, WaitArgs},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create or update a stack from Compose files.
    #[command(
        visible_alias = "up",
        after_help = "Examples:\n  netctl stack deploy -c compose.yml shop\n  netctl stack deploy -c compose.yml -c production.yml --prune shop\n  netctl stack deploy -c compose.yml --only web shop\n  netctl stack deploy --spec compose -c compose.yaml --dry-run"
    )]
    Deploy(deploy_args::Deploy),
    /// Undo the last deployment of a stack. Runs no job, and removes no service or data.
    ///
    /// If a service returns to other volumes, it regains ports, routes and aliases only once its tasks are replaced. The
    /// command waits for that even with --detach.
    #[command(after_help = "Examples:\n  netctl stack rollback shop --dry-run\n  netctl stack rollback shop")]
    Rollback(rollback::Rollback),
    /// Follow the deployment of a stack that is under way, or show how the last one has ended.
    #[command(after_help = "Example:\n  netctl stack watch shop")]
    Watch {
        /// Stack name.
        stack: String,
    },
    /// Stop the deployments of a stack that run or wait. Their changes so far stay, and a job that runs goes on.
    #[command(after_help = "Example:\n  netctl stack cancel shop")]
    Cancel {
        /// Stack name.
        stack: String,
    },
    /// List the stacks.
    #[command(visible_alias = "list", after_help = "Example:\n  netctl stack ls")]
    Ls(ListArgs),
    /// List the current and past tasks of a stack.
    #[command(after_help = "Example:\n  netctl stack ps shop --filter wanted=yes")]
    Ps {
        /// Stack name.
        stack: String,
        #[command(flatten)]
        list: ListArgs,
    },
    /// List the services of a stack.
    #[command(after_help = "Example:\n  netctl stack services shop")]
    Services {
        /// Stack name.
        stack: String,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Remove the services, secrets, configs and networks of stacks. Volumes stay.
    #[command(visible_aliases = ["remove", "down"], after_help = "Example:\n  netctl stack rm shop")]
    #[command(mut_arg("detach", deploy_args::with_optional_value))]
    Rm {
        /// Stack names.
        #[arg(required = true, value_name = "STACK")]
        stacks: Vec<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Print Compose files merged into one, with variables replaced. Needs no netd.
    #[command(after_help = "Example:\n  netctl stack config -c compose.yml -c production.yml")]
    Config {
        #[command(flatten)]
        files: files::Files,
        /// Do not replace variables.
        #[arg(long)]
        skip_interpolation: bool,
    },
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Deploy(args) => deploy::run(cx, &args).await,
        Verb::Rollback(args) => rollback::run(cx, &args).await,
        Verb::Watch { stack } => watch::watch(cx, &stack).await,
        Verb::Cancel { stack } => watch::cancel(cx, &stack).await,
        Verb::Ls(list) => list::print_stacks(cx, &list).await,
        Verb::Ps { stack, list } => list::print_tasks(cx, &stack, &list).await,
        Verb::Services { stack, list } => list::print_services(cx, &stack, &list).await,
        Verb::Rm { stacks, wait } => remove::run(cx, &stacks, &wait).await,
        Verb::Config {
            files,
            skip_interpolation,
        } => files.print(cx, skip_interpolation),
    }
}
