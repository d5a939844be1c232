//! `netctl stack`. A stack consists of the objects that bear its name in a label, as in Swarm.
//!
//! `list`, `remove`, `deploy` and `rollback` implement the verbs. A deployment goes through these stages:
//!
//! 1. read the files and images: `files`, `compose`, `selection`, `built_images`, `pushed_images`;
//! 2. adjust the requests to the cluster's `inventory`: `data`, `file_versions`, `compose_names`, `former_conversion`;
//! 3. order them: `plan`, `public_names`, `ways_out`; the leader checks that in a `preview`, which `dry_run` prints;
//! 4. `apply` them: `host_checks`, `depends_on`, `pre_start`, `ended`, `scale`, `record`, `report`.

mod apply;
mod built_images;
mod compose;
mod compose_names;
mod data;
mod depends_on;
mod deploy;
mod deploy_args;
mod dry_run;
mod effects;
mod ended;
mod file_versions;
mod files;
mod former_conversion;
mod guards;
mod host_checks;
mod inventory;
mod list;
mod plan;
mod pre_start;
mod preview;
mod public_names;
mod pushed_images;
mod record;
mod remove;
mod report;
mod rollback;
mod route_moves;
mod scale;
mod selection;
mod siblings;
mod sources;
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
