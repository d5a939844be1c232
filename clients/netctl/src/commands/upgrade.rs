//! `netctl cluster upgrade`: shows or finishes the upgrade to a new release.
//!
//! A cluster keeps storing its state in the previous release's *format* until the operator finishes the
//! upgrade. Until then nodes can be downgraded, and features that need the new format are refused.

use clap::Args;
use model::{
    ApiError, Code,
    api::{ChangeAnswer, Done, UpgradeView},
    format::FINISH_COMMAND,
};

use crate::{CommandResult, context::Context};

const PATH: &str = "/v1/cluster/upgrade";

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// Let the cluster use the format of this release. Afterwards no node can return to an older release.
    #[arg(long)]
    finish: bool,
}

pub(super) async fn run(cx: &Context, args: UpgradeArgs) -> CommandResult {
    let view: UpgradeView = cx.client.get(PATH).await.map_err(explain_older_netd)?;
    if args.finish {
        let answer: ChangeAnswer = cx.client.post(PATH, &Done {}).await?;
        return cx.out.print_result(&answer.message, &view.release, &answer);
    }

    let text = if view.finished {
        format!(
            "the cluster has the format of {}; there is no upgrade to finish",
            view.format
        )
    } else {
        let nodes: String = view.waits_for.iter().map(|why| format!("\n  {why}")).collect();
        format!("the upgrade {}{nodes}", describe_unfinished(&view))
    };
    cx.out.print_result(&text, &view.format, &view)
}

/// Returns the line that `netctl status` shows during an upgrade, or `None` if there is none to finish.
pub(super) async fn reminder(cx: &Context) -> Result<Option<String>, ApiError> {
    match cx.client.get::<UpgradeView>(PATH).await {
        Ok(view) if view.finished => Ok(None),
        Ok(view) => Ok(Some(describe_unfinished(&view))),
        Err(e) if matches!(e.code, Code::NotFound | Code::NoCluster) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Continues a sentence that begins with "the upgrade".
fn describe_unfinished(view: &UpgradeView) -> String {
    let UpgradeView { release, format, .. } = view;
    let when = if view.waits_for.is_empty() {
        "to finish it".to_owned()
    } else {
        format!("when all nodes run {release}")
    };
    format!("to {release} is not finished, so nodes can still return to {format}; {when}: {FINISH_COMMAND}")
}

/// Turns "not found" from a route that release 0.4 has added into an error that names the cause.
pub(super) fn explain_older_netd(e: ApiError) -> ApiError {
    match e.code {
        Code::NotFound => ApiError::new(
            Code::Unsupported,
            "the netd of this node is older than 0.4",
            "upgrade and restart netd on this node",
        ),
        _ => e,
    }
}
