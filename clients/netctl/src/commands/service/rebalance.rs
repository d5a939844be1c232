//! `netctl service rebalance`

use clap::Args;
use model::{
    Name,
    api::{Preview, Rebalance, Rebalanced},
};

use super::{dry_run, settle_at};
use crate::{
    Run,
    context::{Context, WaitArgs},
};

#[derive(Debug, Args)]
pub(crate) struct RebalanceArgs {
    /// Service name.
    name: Name,
    /// Maximum number of tasks to move; each is stopped on one node and started on another.
    #[arg(long, value_name = "N", default_value_t = 10)]
    budget: u32,
    /// Show which tasks would move, without moving them.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn run(cx: &Context, args: RebalanceArgs) -> Run {
    if args.dry_run {
        return dry_run::show(cx, &args.name, &Preview::Rebalance(args.budget)).await;
    }
    let path = format!("/v1/services/{}/rebalance", args.name);
    let answer: Rebalanced = cx.client.post(&path, &Rebalance { budget: args.budget }).await?;
    let done = match answer.moved {
        0 => format!("{} is balanced: nothing moves", args.name),
        1 => format!("{}: 1 task moves", args.name),
        n => format!("{}: {n} tasks move", args.name),
    };
    settle_at(cx, &args.wait, &args.name, answer.revision, &done, &answer).await
}
