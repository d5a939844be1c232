//! `netctl stack rollback`: has the leader undo the last deployment of a stack.

use clap::Args;
use netd_client::Client;

use super::{dry_run, effective, inventory::Inventory, report::Report, watch};
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    output::{Format, stderr},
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
    watch::require_deploying_leader(cx, stack).await?;
    let cluster = Inventory::read(&cx.client).await?;
    let query = watch::query(&args.wait, args.dry_run);
    let path = format!("{}/rollback?{query}&pull={}", watch::path_of(stack), !args.no_pull);

    loop {
        let send = async |netd: &Client| netd.post(&path, &serde_json::json!({})).await;
        let view = watch::submit(cx, stack, &args.wait, args.dry_run, send).await?;
        if args.dry_run {
            return dry_run::print(cx, stack, &view, &[]);
        }
        if cx.out.format != Format::Name {
            stderr(&String::from_iter(
                view.changes.iter().map(|change| dry_run::describe(change, "will")),
            ));
        }

        match watch::follow(cx, stack, view, args.wait.timeout).await {
            Err(error) if error.reason == watch::LEADER_CHANGED => {}
            Err(error) => return Err(error),
            Ok(view) => {
                return effective::wait_and_report(cx, &args.wait, &cluster, &view, Report::new(cx, stack)).await;
            }
        }
    }
}
