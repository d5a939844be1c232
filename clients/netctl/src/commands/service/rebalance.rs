//! `netctl service rebalance`: moves running tasks to where a fresh placement would put them.
//!
//! A node that joins gets only new tasks, so a service can be spread unevenly. The leader chooses which
//! tasks move, within the user's *budget*.

use clap::Args;
use model::{
    ApiError, Name,
    api::{Preview, Rebalance, Rebalanced, ServiceView},
    spec::Order,
};

use super::{dry_run, wait_and_report_at};
use crate::{
    CommandResult,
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

pub(super) async fn run(cx: &Context, args: RebalanceArgs) -> CommandResult {
    if args.dry_run {
        return dry_run::print_preview(cx, &args.name, &Preview::Rebalance(args.budget)).await;
    }
    let answer = move_in_batches(cx, &args).await?;
    let summary = match answer.moved {
        0 => format!("{} is balanced: nothing moves", args.name),
        1 => format!("{}: 1 task moves", args.name),
        n => format!("{}: {n} tasks move", args.name),
    };
    wait_and_report_at(
        cx,
        &args.wait,
        &args.name,
        answer.revision,
        &summary,
        &answer,
        wait::Required::AtLeastOne,
    )
    .await
}

/// Moves up to the budget, and returns the total. The caller waits for the last batch.
///
/// Tasks that stop before their successors start move a few at a time, as in an update. Others move in one
/// batch.
async fn move_in_batches(cx: &Context, args: &RebalanceArgs) -> Result<Rebalanced, ApiError> {
    let path = format!("/v1/services/{}", args.name);
    let spec = cx.client.get::<ServiceView>(&path).await?.service.spec;
    let batch_size = match (spec.policies().move_order, spec.update.parallelism) {
        (Order::StopFirst, parallelism @ 1..) if !args.wait.detach => parallelism,
        _ => args.budget,
    };

    let mut moved = 0;
    let mut progress = Progress::new(cx.out);
    loop {
        let budget = batch_size.min(args.budget - moved);
        let answer: Rebalanced = cx
            .client
            .post(&format!("{path}/rebalance"), &Rebalance { budget })
            .await?;
        moved += answer.moved;
        if answer.moved > 0 && !args.wait.detach {
            wait::warn_of_stale_nodes(cx).await;
        }
        if answer.moved < budget || moved >= args.budget {
            return Ok(Rebalanced { moved, ..answer });
        }

        let is_first_batch = moved == answer.moved;
        if is_first_batch {
            progress.note("note: the tasks move in batches; if you interrupt this, run it again for the rest");
        }
        wait::until_applied(cx, &args.wait, answer.revision, &mut progress).await?;
        wait::service_steady(cx, &args.wait, &args.name, wait::Required::All, &mut progress).await?;
    }
}
