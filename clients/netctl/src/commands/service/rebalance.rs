//! `netctl service rebalance`

use clap::Args;
use model::{
    ApiError, Name,
    api::{Preview, Rebalance, Rebalanced, ServiceView},
    spec::Order,
};

use super::{dry_run, settle_at};
use crate::{
    Run,
    context::{Context, WaitArgs},
    progress::Progress,
    wait,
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
    let answer = move_in_batches(cx, &args).await?;
    let done = match answer.moved {
        0 => format!("{} is balanced: nothing moves", args.name),
        1 => format!("{}: 1 task moves", args.name),
        n => format!("{}: {n} tasks move", args.name),
    };
    settle_at(cx, &args.wait, &args.name, answer.revision, &done, &answer).await
}

/// Tasks that stop before their successors start move like an update, a few at a time. The caller awaits the last batch.
async fn move_in_batches(cx: &Context, args: &RebalanceArgs) -> Result<Rebalanced, ApiError> {
    let path = format!("/v1/services/{}", args.name);
    let spec = cx.client.get::<ServiceView>(&path).await?.service.spec;
    let batch = match (spec.policies().move_order, spec.update.parallelism) {
        (Order::StopFirst, parallelism @ 1..) if !args.wait.detach => parallelism,
        _ => args.budget,
    };
    let (mut moved, mut progress) = (0, Progress::new(cx.out));
    loop {
        let budget = batch.min(args.budget - moved);
        let answer: Rebalanced = cx
            .client
            .post(&format!("{path}/rebalance"), &Rebalance { budget })
            .await?;
        moved += answer.moved;
        if answer.moved < budget || moved >= args.budget {
            return Ok(Rebalanced { moved, ..answer });
        }
        if moved == answer.moved {
            progress.note("note: the tasks move in batches; if you interrupt this, run it again for the rest");
        }
        wait::everywhere(cx, &args.wait, answer.revision, &mut progress).await?;
        wait::service_steady(cx, &args.wait, &args.name, &mut progress).await?;
    }
}
